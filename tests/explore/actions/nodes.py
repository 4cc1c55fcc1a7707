"""Actions on nodes."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.absences import Maintain
from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.containers import ending
from tests.explore.model.state import Copies, Model, host_address, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class SetAvailability(Action):
    verb, weight, feature = "node update", 2.5, "drains"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        if model.drained:
            require(dice.chance(0.6))
            yield f"{self.verb} {dice.pick(model.drained)} --availability=active"
        else:
            force = " --force" if dice.chance(0.3) else ""
            yield f"{self.verb} {dice.pick(model.setup.workers)} --availability=drain{force}"

    def expect(self, model: Model, host: str, availability: str, force: str = "") -> None:
        if availability.endswith("active"):
            require(host in model.drained)
            force = model.drained.pop(host)
        else:
            require(not model.drained)
            waits = (each.waits_for_drained(force=bool(force)) for each in model.services.values())
            require(not any(waits))  # see `node maintain`
            model.drained[host] = bool(force)
            model.changes.drained.add(host)
        if force:
            model.changes.evicted.add(host)


def _has_pinned_slots(model: Model) -> bool:
    return any(each.is_pinned for each in model.services.values())


class Rejoin(Action):
    """`node rejoin HOST leave|evict|return` takes a worker out of the swarm, and joins it again.

    Its slots with data must wait, and then continue on it. With `leave`, they must make `node rm` refuse the
    node without --force. With `return`, it joins before its old entry is removed, which needs no --force.
    """

    verb, weight, feature = "node rejoin", 0.5, "drains"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host = dice.pick(model.setup.workers)
        yield from (ending(name) for name, each in model.containers.items() if each.host == host)
        yield f"{self.verb} {host} {dice.pick(['leave', 'evict', 'return'])}"

    def expect(self, model: Model, host: str, how: str) -> None:
        require(not model.faults and host not in model.setup.manager_hosts)
        require(all(each.host != host for each in model.containers.values()))
        require((host, "worker") not in model.setup.spared)
        if how == "return" or _has_pinned_slots(model):  # an unstarted task's host would return without data
            require_calm(model)
        model.drained.pop(host, None)
        model.changes.rejoined.add(host)
        if how != "return":
            model.changes.removed.add(host)
        model.changes.evicted.add(host)

    def perform(self, swarm: Swarm, host: str, how: str) -> dict[str, int]:
        from tests.explore.driver import retirements

        if how == "return":
            self._return(swarm, host)
            return {"rejoined hosts' entries removed": 1}
        if _has_pinned_slots(swarm.model):
            swarm.settle()
        counts = retirements.remove(swarm, host, leaves_first=how == "leave")
        self._join(swarm, host)
        return counts

    def _return(self, swarm: Swarm, host: str) -> None:
        from tests.explore.driver import retirements, volumes

        swarm.settle()
        (old,) = self._ids(swarm, host)
        with volumes.resuming(swarm, host):
            swarm.command("swarm", "leave", on=host)
            self._join(swarm, host)
            swarm.command("node", "update", "--accept-name", *self._ids(swarm, host) - {old})
        retirements.remove_former_entry(swarm, host, old)

    def _ids(self, swarm: Swarm, host: str) -> set[str]:
        rows = map(str.split, swarm.command("node", "ls", "--format={{.ID}} {{.Hostname}}").splitlines())
        return {each[0] for each in rows if each[-1] == host}

    def _join(self, swarm: Swarm, host: str) -> None:
        token = swarm.command("swarm", "join-token", "-q", "worker").strip()
        swarm.command("swarm", "join", f"--token={token}", f"{host_address('m1')}:2378", on=host)


class Retire(Rejoin):
    """`node retire HOST NAME drain|remove HOW` sends a single writer elsewhere while it waits for the host.

    HOW is `empty` or `copy` for `volume choose` with or without --empty, `rm` for `volume rm` after a drain,
    or `refill` for a job that fills a volume after a removal. The last two scale the service to zero first.
    In the end, the host is an active worker again. A service whose task is elsewhere is skipped.
    """

    verb, weight = "node retire", 0  # `volume_drills.py` draws it

    def expect(self, model: Model, host: str, name: str, absence: str, how: str) -> None:
        require_calm(model)
        require((service := model.services.get(name)) and service.is_pinned and service.replicas == 1)
        require(absence in ("drain", "remove") and not (service.constraint or model.drained))
        ways = ["empty", "copy"]
        if service.volume:
            require(model.volumes[service.volume] is Copies.ONE and len(model.users(service.volume)) == 1)
            ways.append("rm" if absence == "drain" else "refill")
        require(how in ways and not service.is_limited and not service.has_volume_per_slot)
        if absence == "drain":
            Maintain().expect(model, host)
        else:
            super().expect(model, host, "leave")
        model.previous.pop(name, None)
        model.changes.edited.add(name)
        model.changes.relocated.add(name)

    def perform(self, swarm: Swarm, host: str, name: str, absence: str, how: str) -> dict[str, int]:
        from tests.explore.driver import retirements

        if [each.host for each in swarm.settle().of(name)] != [host]:
            return {}
        counts = retirements.relocate(swarm, name, how, drains=absence == "drain")
        if absence == "drain":
            swarm.command("node", "update", host, "--availability=active")
        else:
            self._join(swarm, host)
        return counts


class Abandon(Rejoin):
    """`node abandon HOST OTHER before|after` removes a killed worker before or after an encryption begins.

    Its task keeps sending plaintext to the other host. In the end, it joins again.
    """

    verb, weight = "node abandon", 3

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        require(model.setup.esp)
        host, other = dice.sample(model.setup.workers, 2)
        yield from (ending(name) for name, each in model.containers.items() if each.host == host)
        yield f"{self.verb} {host} {other} {dice.pick(['before', 'after'])}"

    def expect(self, model: Model, host: str, other: str, when: str) -> None:
        require_calm(model)
        require(model.setup.esp and not model.drained and host != other and when in ("before", "after"))
        require(model.setup.behind_router not in (host, other))
        super().expect(model, host, when)

    def perform(self, swarm: Swarm, host: str, other: str, when: str) -> dict[str, int]:
        from tests.explore.driver import removals

        removals.abandon(swarm, host, other, encrypts_first=when == "after")
        self._join(swarm, host)
        return {"plaintext senders reported": 1}


class TransferLeadership(Action):
    verb, weight = "raft transfer-leader", 1

    def draw(self, _dice: Dice, _model: Model) -> Iterator[str]:
        yield self.verb

    def expect(self, model: Model, *_host: str) -> None:
        require((model.setup.managers > 1 or model.promoted) and not model.faults)
