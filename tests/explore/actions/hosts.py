"""Faults of all managers at once, and of hosts' clocks, disks and addresses. Only a soak has the latter."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice
from tests.explore.model.state import Fault, Kind, Model, host_address, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

_STEPS_S: Final = (30, 600, 2700)
"""Certificates allow for an hour of skew (docs/certificates.md)."""


class ManagersAway(Action):
    """`managers away` kills all managers until the next check. One that is spared is paused instead."""

    verb, weight, is_fault = "managers away", 1, True

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        worker = dice.pick(model.setup.workers)
        yield from (self.verb, f"kill {worker} worker", f"start {worker} worker", f"wait {dice.pick([1, 3])}")

    def expect(self, model: Model) -> None:
        require(not model.faults)
        for host in model.setup.manager_hosts:
            is_spared = (host, "manager") in model.setup.spared
            model.faults.append(Fault(Kind.PAUSED if is_spared else Kind.STOPPED, host, "manager"))

    def perform(self, swarm: Swarm) -> None:
        for host in swarm.model.setup.manager_hosts:
            is_spared = (host, "manager") in swarm.model.setup.spared
            (swarm.lab.pause if is_spared else swarm.lab.kill)(host, daemon="manager")


class StepClock(Action):
    """`clock HOST SECONDS` sets the error of one host's clock, which excuses nothing."""

    verb, weight, is_fault, needs_manager = "clock", 3, True, False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.setup.hosts)} {dice.pick([-1, 1]) * dice.pick(_STEPS_S)}"

    def expect(self, model: Model, host: str, seconds: str) -> None:
        require(model.setup.soak and model.wrong_clock == ("" if int(seconds) else host))
        model.wrong_clock = host if int(seconds) else ""

    def perform(self, _swarm: Swarm, host: str, seconds: str) -> None:
        from tests.explore.driver.clock import Clocks

        Clocks.of_lab().step(host, int(seconds))

    def undo(self, host: str, _seconds: str) -> str:
        return f"{self.verb} {host} 0"


class _ObstructedRotation(Action):
    """A rotation of all keys that must finish long before its deadline, although something is amiss."""

    is_fault = True

    def draw(self, _dice: Dice, _model: Model) -> Iterator[str]:
        yield self.verb

    def expect(self, model: Model) -> None:
        require(model.setup.soak and not model.faults)
        model.changes.rotated.add("")


class FillDisk(_ObstructedRotation):
    """`disk fill` keeps w1's state disk full for a whole rotation (docs/security.md)."""

    verb, weight = "disk fill", 2

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import hosts, waits

        swarm.settle()  # the manual does not promise that tasks start on a full disk
        with hosts.full_disk(swarm):
            waits.rotate_all_keys(swarm)


class RunHopelessServices(_ObstructedRotation):
    """`service hopeless` runs a service that keeps failing, and one whose network's MTU has no room for ESP.

    A rotation does not wait for workers that cannot create a network (docs/encryption.md).
    """

    verb, weight = "service hopeless", 1

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import waits

        create = "service", "create", "-d", "--mode=global", "--restart-delay=2s"
        swarm.command("network", "create", "--opt=encrypted", "--opt=mtu=1450", "unstartable")
        swarm.command(*create, "--name=unstartable", "--network=unstartable", "host", "sleep", "infinity")
        swarm.command(*create, "--name=broken", "host", "sh", "-c", "echo so it goes; exit 3")
        waits.rotate_all_keys(swarm)
        swarm.command("service", "rm", "unstartable", "broken")
        swarm.settle()
        swarm.command("network", "rm", "unstartable")


class ChangeAddress(Action):
    """`readdress HOST` replaces a worker's address as DHCP would, or restores it (docs/underlay.md)."""

    verb, weight, is_fault = "readdress", 1, True

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.moved or model.setup.workers[2:])}"

    def expect(self, model: Model, host: str) -> None:
        require(model.setup.soak and not model.faults)
        require(host in model.setup.workers and host not in ("m1", "w1", "w2"))  # plans name their addresses
        if not model.moved.pop(host, ""):
            model.moved[host] = _next_address(model, host)
        model.faults.append(Fault(Kind.FLUSHED, host))  # it loses packets and its address translations

    def perform(self, swarm: Swarm, host: str) -> None:
        from tests.explore.driver import hosts

        hosts.change_address(swarm, host, _next_address(swarm.model, host))


def _next_address(model: Model, host: str) -> str:
    return host_address(host) if host in model.moved else f"10.133.0.9{host[1]}"
