"""Health checks that fail (docs/services.md, "Health checks"). These actions judge the swarm meanwhile."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.services import CrashTask
from tests.explore.model.state import Model, Service, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


def _pick(dice: Dice, model: Model, fits: Callable[[Service], bool]) -> str:
    return dice.pick(name for name, each in model.services.items() if fits(each) and model.task_count(each))


class SickenTask(CrashTask):
    """`task sicken SERVICE NUMBER` makes a running task fail the check of `--check-often`."""

    verb, weight, feature, needs_manager = "task sicken", 8, "health", True

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = _pick(dice, model, lambda each: each.checks_often)
        yield f"{self.verb} {name} {dice.randrange(model.task_count(model.services[name]))}"

    def expect(self, model: Model, name: str, number: str) -> None:
        require_calm(model)
        super().expect(model, name, number)
        require(model.services[name].checks_often and int(number) < model.task_count(model.services[name]))

    def perform(self, swarm: Swarm, name: str, number: str) -> dict[str, int]:
        from tests.explore.driver import health

        health.sicken(swarm, name, int(number))
        return {"unhealthy tasks replaced": 1}


def _overlaps(service: Service) -> bool:
    return service.starts_first and not service.has_host_port and not service.volume


class StallService(Action):
    """`service stall NAME` updates start-first to tasks that listen but never get healthy, and rolls back."""

    verb, weight, feature = "service stall", 5, "health"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {_pick(dice, model, _overlaps)}"

    def expect(self, model: Model, name: str) -> None:
        require_calm(model)
        require((service := model.services.get(name)) and _overlaps(service) and model.task_count(service))
        model.previous.pop(name, None)
        model.changes.edited.add(name)

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import health

        return {"probes beside unready tasks": health.stall(swarm, name)}
