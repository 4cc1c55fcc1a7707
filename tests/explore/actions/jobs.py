"""Actions on jobs (docs/services.md, "Jobs"). A job's tasks run until `job finish`."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.actions.services import new_service
from tests.explore.model.state import JOBS, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class CreateJob(Action):
    """`job create NAME --mode=MODE OPTION...` takes the options of `service create`."""

    verb, weight, feature = "job create", 4, "jobs"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(set(JOBS) - set(model.running_jobs()))
        yield from [f"job rm {name}"] * (name in model.jobs)
        words = [dice.pick(["--mode=global-job", *(f"--mode=replicated-job --replicas={n}" for n in (1, 3))])]
        words += [f"--constraint=node.hostname=={dice.pick(model.setup.workers)}"] * dice.chance(0.5)
        words += ["--restart-condition=none"] * dice.chance(0.5)
        yield " ".join([self.verb, name, *words])

    def expect(self, model: Model, name: str, mode: str, *words: str) -> None:
        require(name in JOBS and name not in model.jobs and mode.endswith("-job"))
        model.jobs[name] = new_service(model, [mode, *words])
        model.jobs[name].is_job = True

    def perform(self, swarm: Swarm, name: str, *words: str) -> None:
        from tests.explore.driver.journal import JOB

        task = swarm.journal.task_arguments(name, new_service(swarm.model.copy(), words), JOB)
        swarm.command("service", "create", "-d", f"--name={name}", "--restart-delay=1s", *words, *task)


class FinishJob(Action):
    verb, weight, feature, needs_manager = "job finish", 1.5, "jobs", False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.running_jobs())}"

    def expect(self, model: Model, name: str) -> None:
        require(name in model.running_jobs())
        model.finished.add(name)

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.journal.finish(swarm.model.jobs[name])


class RemoveJob(Action):
    verb = "job rm"

    def expect(self, model: Model, name: str) -> None:
        require(model.jobs.pop(name, None))
        model.finished.discard(name)

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.command("service", "rm", name)
