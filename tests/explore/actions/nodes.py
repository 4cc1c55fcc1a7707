"""Actions on nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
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
    """`node rejoin HOST leave|evict` takes a worker out of the swarm in either way, and joins it again."""

    verb, weight, feature = "node rejoin", 0.5, "drains"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host = dice.pick(model.setup.workers)
        yield from (ending(name) for name, each in model.containers.items() if each.host == host)
        yield f"{self.verb} {host} {dice.pick(['leave', 'evict'])}"

    def expect(self, model: Model, host: str, _how: str) -> None:
        require(not model.faults and host not in model.setup.manager_hosts)
        require(all(each.host != host for each in model.containers.values()))
        require((host, "worker") not in model.setup.spared)
        model.drained.pop(host, None)
        model.changes.removed.add(host)
        model.changes.evicted.add(host)

    def perform(self, swarm: Swarm, host: str, how: str) -> None:
        if how == "evict":
            swarm.command("node", "rm", "--force", host)
            swarm.attempt("swarm", "leave", on=host)  # fails if the worker has learned of its removal
        else:
            swarm.command("swarm", "leave", on=host)
            swarm.command("node", "rm", "--force", host)
        token = swarm.command("swarm", "join-token", "-q", "worker").strip()
        swarm.command("swarm", "join", f"--token={token}", f"{host_address('m1')}:2378", on=host)


class TransferLeadership(Action):
    verb, weight = "raft transfer-leader", 1

    def draw(self, _dice: Dice, _model: Model) -> Iterator[str]:
        yield self.verb

    def expect(self, model: Model, *_host: str) -> None:
        require(model.setup.managers > 1 and not model.faults)
