"""Updates that are watched to their end (docs/services.md, "Rolling updates" and "Rollbacks")."""

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.interludes import draw_interlude, expect_interlude
from tests.explore.actions.services import PORT_CHECK, _store
from tests.explore.model.interludes import split_interlude
from tests.explore.model.state import EngineState, Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

_OUTCOMES: Final = {"pause": "paused", "rollback": "rollback_completed"}
"""The state in which a failure action leaves an update whose tasks all fail."""


def _require_tasks_on_sound_workers(model: Model, name: str) -> None:
    require(name in model.services and model.task_count(model.services[name]))
    require(all((each.kind, each.daemon) == (Kind.STOPPED, "manager") for each in model.faults))
    require(model.engine is EngineState.UP)  # the action waits for the whole swarm to settle


class BreakService(Action):
    """`service break NAME ACTION` updates to a failing command with that failure action, and rolls back."""

    verb, weight, feature = "service break", 2, "failing updates"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)} {dice.pick([*_OUTCOMES, 'continue'])}"

    def expect(self, model: Model, name: str, _action: str) -> None:
        _require_tasks_on_sound_workers(model, name)
        require(model.services[name].restart_limit is None)
        model.previous.pop(name, None)
        for each in (model.changes.edited, model.changes.replaced):
            each.add(name)
        model.changes.lost_tasks[name] += 1

    def perform(self, swarm: Swarm, name: str, action: str) -> None:
        from tests.explore.driver import waits

        swarm.settle()
        monitor = "--update-monitor=1m"  # a busy host reports the exit late
        failing = "--args=sh -c 'echo so it goes; exit 3'", f"--update-failure-action={action}"
        swarm.command("service", "update", "-d", name, monitor, *failing)
        if action == "continue":
            waits.until_all_slots_are_updated(swarm, name)
        else:
            waits.until_update_is(swarm, name, _OUTCOMES[action])
        if action != "rollback":
            swarm.command("service", "rollback", "-d", name)
        swarm.settle()


class RollService(Action):
    """`service roll NAME [stop-first] [INTERLUDE]` replaces the tasks, with a health check.

    The order is start-first without that word, and with it one task at a time. No request may fail.
    """

    verb, weight, feature = "service roll", 2, "health"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        order = " stop-first" * dice.chance(0.5)
        yield f"{self.verb} {dice.pick(model.services)}{order}{draw_interlude(dice, model)}"

    def expect(self, model: Model, name: str, *words: str) -> None:
        _require_tasks_on_sound_workers(model, name)
        service, stops_first = model.services[name], bool(expect_interlude(model, words))
        require(not service.dnsrr and not service.has_host_port)
        checked = replace(service, start_first=not stops_first, checks_port=True, checks_often=False)
        require(model.task_count(service) > 1 if stops_first else checked.starts_first)
        checked.parallelism = 1 if stops_first else service.parallelism
        _store(model, name, replace(checked, forced=model.next_serial()))

    def perform(self, swarm: Swarm, name: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import rollouts

        stops_first, interlude = split_interlude(words)
        order = "stop-first --update-parallelism=1" if stops_first else "start-first"
        return rollouts.update(
            swarm, name, ["--force", *f"--update-order={order}".split(), *PORT_CHECK], interlude
        )


class ShrinkService(Action):
    """`service shrink NAME [INTERLUDE]` halves the replicas. No request may fail."""

    verb, weight = "service shrink", 1

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)}{draw_interlude(dice, model, share=0.9)}"

    def expect(self, model: Model, name: str, *words: str) -> None:
        require_calm(model)
        require(not expect_interlude(model, words))
        require((service := model.services.get(name)) and (service.replicas or 0) > 1)
        require(not service.has_host_port)
        _store(model, name, replace(service, replicas=service.replicas // 2))

    def perform(self, swarm: Swarm, name: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import rollouts

        replicas = swarm.model.services[name].replicas // 2
        return rollouts.shrink(swarm, name, replicas, split_interlude(words)[1])


class ForwardPort(Action):
    """`service forward NAME` replaces the tasks under a `port-forward`, to which no policy applies."""

    verb, weight, feature = "service forward", 1.5, "health"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)}"

    def expect(self, model: Model, name: str) -> None:
        require_calm(model)
        require((service := model.services.get(name)) and service.checks_port and model.task_count(service))
        _store(model, name, replace(service, forced=model.next_serial()))

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import forwards

        return {"forwarded connections": forwards.forward_across_update(swarm, name)}
