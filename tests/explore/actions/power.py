"""Hosts that shut down, lose power and boot (docs/labs.md)."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.model.state import ENGINE_HOST, UNABLE_HOST, Fault, Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class _Outage(Action):
    """`VERB HOST` ends the host's daemons, tasks and containers."""

    feature, is_fault, needs_manager = "reboots", True, False
    lasts_s = (0, 0, 0, 2, 22)

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        setup = model.setup
        one = dice.pick(setup.manager_hosts if dice.chance(0.2) else setup.workers)
        yield from (f"{self.verb} {each}" for each in (setup.hosts if dice.chance(0.15) else [one]))

    def expect(self, model: Model, host: str) -> None:
        require(host in model.setup.hosts and Fault(Kind.OFF, host) not in model.faults)
        require(not model.setup.soak)  # a boot would erase the leaks that a soak looks for
        require(not (model.setup.engine and host == ENGINE_HOST))  # a boot starts no engine
        require(not (model.setup.unable and host == UNABLE_HOST))  # a boot mounts its cgroups
        changes = model.changes
        if isinstance(self, ShutDown) or host in changes.shutdowns:
            may_be_unheard = model.faults or changes.faults or changes.evicted or changes.rotating_root
            changes.shutdowns[host] = host in model.setup.remote_workers and not may_be_unheard
        model.faults.append(Fault(Kind.OFF, host))
        model.changes.rebooted.add(host)
        for name in _containers_on(model, host):
            del model.containers[name]
            model.changes.replaced.add(name)

    def perform(self, swarm: Swarm, host: str) -> None:
        getattr(swarm.lab, self.verb.replace("-", "_"))(host)
        for name in _containers_on(swarm.model, host):
            swarm.containers.end(name)

    def undo(self, host: str) -> str:
        return f"{Boot.verb} {host}"


def _containers_on(model: Model, host: str) -> list[str]:
    return [name for name, each in model.containers.items() if each.host == host]


class ShutDown(_Outage):
    verb, weight = "shutdown", 2


class PowerOff(_Outage):
    verb, weight = "power-off", 2.5


class Boot(Action):
    verb, is_fault, needs_manager = "boot", True, False

    def expect(self, model: Model, host: str) -> None:
        require(Fault(Kind.OFF, host) in model.faults)
        model.faults.remove(Fault(Kind.OFF, host))

    def perform(self, swarm: Swarm, host: str) -> None:
        from tests.explore.driver import outside

        swarm.lab.boot(host)
        outside.set_name_server(swarm.lab, host)
