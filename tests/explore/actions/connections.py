"""Open connections to tasks that go away (docs/network-reference.md, "Connections to a lost task")."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore import workload
from tests.explore.actions.absences import AwaitSilence
from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.services import UpdateService
from tests.explore.actions.sickness import require_unchanged
from tests.explore.model.state import SERVICES, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class HoldConnections(Action):
    """`connections hold HOST` connects to the host's tasks through other hosts' virtual IPs and ports."""

    verb = "connections hold"

    def expect(self, model: Model, host: str) -> None:
        require_calm(model)
        require_unchanged(model.changes)
        model.changes.held = host

    def perform(self, swarm: Swarm, host: str) -> None:
        from tests.explore.driver import connections

        connections.hold(swarm, host)


class JudgeConnections(Action):
    """`connections judge` follows a fault that silences that host. Only those to retired tasks must end."""

    verb, is_fault = "connections judge", True

    def expect(self, model: Model) -> None:
        AwaitSilence().expect(model, model.changes.held)
        _require_steady_tasks(model)
        model.changes.held = ""

    def perform(self, swarm: Swarm) -> dict[str, int]:
        from tests.explore.driver import connections

        return connections.judge(swarm, swarm.model.changes.held)


class DrainConnections(Action):
    """`connections drain NAME` replaces the tasks. One serves long after its stop signal, and loses none."""

    verb, weight, feature = "connections drain", 1.5, "health"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(workload.called(model))}"

    def expect(self, model: Model, name: str) -> None:
        require_calm(model)
        require(not model.changes.faults)
        UpdateService().expect(model, name, "--force")
        require(model.task_count(model.services[name]))

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import connections

        return {"connections kept by draining tasks": connections.drain(swarm, name)}


class InheritConnections(Action):
    """`connections inherit NAME [HOST]` connects to the next task on a fixed address, and loses nothing.

    The task is replaced by an update, or with HOST by the preceding fault that silences that host.
    """

    verb, weight = "connections inherit", 3

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.holders().values())}"

    def expect(self, model: Model, name: str, host: str = "") -> None:
        require(name in model.holders().values() and model.services[name].replicas == 1)
        if host:
            AwaitSilence().expect(model, host)
            _require_steady_tasks(model)
            require(name in model.replaceable(host))
        else:
            require_calm(model)
            require(not model.changes.faults)
            UpdateService().expect(model, name, "--force")

    def perform(self, swarm: Swarm, name: str, host: str = "") -> dict[str, int]:
        from tests.explore.driver import heirs

        kept = heirs.after_loss(swarm, name, host) if host else heirs.after_update(swarm, name)
        return {"connections kept by heirs": kept}


def _require_steady_tasks(model: Model) -> None:
    changes = model.changes
    require(not (changes.edited or changes.lost_tasks or changes.shutdowns or changes.drained))
    require(not changes.evicted and changes.replaced.isdisjoint(SERVICES))
