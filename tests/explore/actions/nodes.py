"""Actions on nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.containers import ending
from tests.explore.model.state import Model, host_address, require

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


class Rejoin(Action):
    """`node rejoin HOST leave|evict|return` takes a worker out of the swarm, and joins it again.

    With `return`, it joins before its old entry is removed, so its stateful slots must keep their data.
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
        if how == "return":
            require_calm(model)
        model.drained.pop(host, None)
        model.changes.rejoined.add(host)
        if how != "return":
            model.changes.removed.add(host)
        model.changes.evicted.add(host)

    def perform(self, swarm: Swarm, host: str, how: str) -> None:
        if how == "return":
            self._return(swarm, host)
            return
        if how == "evict":
            swarm.command("node", "rm", "--force", host)
            swarm.attempt("swarm", "leave", on=host)  # fails if the worker has learned of its removal
        else:
            swarm.command("swarm", "leave", on=host)
            swarm.command("node", "rm", "--force", host)
        self._join(swarm, host)

    def _return(self, swarm: Swarm, host: str) -> None:
        from tests.explore.driver import volumes

        swarm.settle()
        (old,) = self._ids(swarm, host)
        with volumes.resuming(swarm, host):
            swarm.command("swarm", "leave", on=host)
            self._join(swarm, host)
            swarm.command("node", "update", "--accept-name", *self._ids(swarm, host) - {old})
        swarm.command("node", "rm", "--force", old)

    def _ids(self, swarm: Swarm, host: str) -> set[str]:
        rows = map(str.split, swarm.command("node", "ls", "--format={{.ID}} {{.Hostname}}").splitlines())
        return {each[0] for each in rows if each[-1] == host}

    def _join(self, swarm: Swarm, host: str) -> None:
        token = swarm.command("swarm", "join-token", "-q", "worker").strip()
        swarm.command("swarm", "join", f"--token={token}", f"{host_address('m1')}:2378", on=host)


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
