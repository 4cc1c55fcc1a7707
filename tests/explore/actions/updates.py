"""Updates that are watched to their end (docs/services.md, "Rolling updates" and "Rollbacks")."""

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.services import PORT_CHECK, _store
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
    """`service roll NAME` replaces the tasks start-first, with a health check. No request may fail."""

    verb, weight, feature = "service roll", 2, "health"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)}"

    def expect(self, model: Model, name: str) -> None:
        _require_tasks_on_sound_workers(model, name)
        service = model.services[name]
        require(not service.dnsrr and not service.has_host_port)
        checked = replace(service, start_first=True, checks_port=True, checks_often=False)
        require(checked.starts_first)
        _store(model, name, replace(checked, forced=model.next_serial()))

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import requests

        def update() -> None:
            options = "--force", "--update-order=start-first", *PORT_CHECK
            swarm.command("service", "update", "-d", name, *options)
            swarm.settle()

        routes = requests.working_routes(swarm, requests.await_calm(swarm), lambda each: each.service == name)
        return {
            requests.ANSWERED: requests.none_may_fail(swarm, "start_first_loses_no_request", routes, update)
        }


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
