"""Workers that gossip, but whose tunnels are dead or new. These actions judge the swarm meanwhile."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.services import draw_replacement
from tests.explore.model.state import Fault, Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class _DeadPath(Action):
    """`VERB HOST NETWORK` needs tasks of the network on all workers, which shows whose fault it is."""

    is_fault, feature, lasts_s = True, "dead paths", (0,)
    kind = Kind.IMPAIRED

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        network = dice.pick(model.networks)
        if not spans_workers(model, network):
            yield from draw_replacement(
                dice, model, f"--mode=global --network=name={network} --allow-from=*"
            )[1]
        yield f"{self.verb} {dice.pick(model.setup.workers)} {network}"

    def expect(self, model: Model, host: str, network: str) -> None:
        require_calm(model)
        require(spans_workers(model, network) and not model.setup.soak)
        model.faults.append(Fault(self.kind, host))

    def undo(self, *_words: str) -> str:
        return "heal"


def spans_workers(model: Model, network: str) -> bool:
    members = (each for each in model.services.values() if network in each.networks)
    return any(each.replicas is None and model.eligible(each) == model.setup.workers for each in members)


class Block(_DeadPath):
    """`block HOST NETWORK` drops all of the host's VXLAN and ESP."""

    verb, weight, kind = "block", 3, Kind.BLOCKED

    def perform(self, swarm: Swarm, host: str, network: str) -> dict[str, int]:
        from tests.explore.driver import paths

        return paths.block(swarm, host, network)


class BlockEsp(_DeadPath):
    """`block esp HOST NETWORK` drops the host's IP protocol 50, and waits for the fallback to UDP."""

    verb, weight, kind = "block esp", 12, Kind.ESP_BLOCKED

    def expect(self, model: Model, host: str, network: str) -> None:
        super().expect(model, host, network)
        require(model.networks[network].encrypted and host != model.setup.behind_router)
        require(not model.networks[network].lanes)  # they use UDP anyway

    def perform(self, swarm: Swarm, host: str, network: str) -> dict[str, int]:
        from tests.explore.driver import paths

        return paths.block_esp(swarm, host, network)


class UnblockEsp(Action):
    """`unblock esp` ends that fault as `heal` does, but watches the return to ESP. No request may fail."""

    verb, weight = "unblock esp", 8

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        require(model.past_outages < 2)  # each may double the wait
        yield from (*BlockEsp().draw(dice, model), self.verb)

    def expect(self, model: Model) -> None:
        require([each.kind for each in model.faults] == [Kind.ESP_BLOCKED])
        require(len(model.changes.faults) == 1)
        model.faults.clear()
        require_calm(model)

    def perform(self, swarm: Swarm) -> dict[str, int]:
        from tests.explore.driver import paths

        return paths.unblock_esp(swarm, swarm.model.faults[0].host)


class Fence(_DeadPath):
    """`fence HOST NETWORK` keeps a worker from the managers' ports, and rotates the key without it."""

    verb, weight = "fence", 8

    def expect(self, model: Model, host: str, network: str) -> None:
        super().expect(model, host, network)
        require(model.networks[network].encrypted and host in model.setup.remote_workers)
        require(model.key_period_s == Model.key_period_s)  # the short deadline would hit other rotations
        model.changes.rotated.add(network)
        model.changes.barred.update((each, host) for each in self._leaving(model, host, network))

    def perform(self, swarm: Swarm, host: str, network: str) -> dict[str, int]:
        from tests.explore.driver import paths

        return paths.fence(swarm, host, network, self._leaving(swarm.model, host, network))

    def _leaving(self, model: Model, host: str, network: str) -> list[str]:
        return [each for each in model.replaceable(host) if network in model.services[each].networks]


class Renumber(_DeadPath):
    """`renumber HOST NETWORK` gives the host's router another public address until `status` names it."""

    verb, weight = "renumber", 8

    def expect(self, model: Model, host: str, network: str) -> None:
        super().expect(model, host, network)
        require(host == model.setup.behind_router)
        model.faults.append(Fault(Kind.FLUSHED, host))  # the router forgets its mappings

    def perform(self, swarm: Swarm, host: str, _network: str) -> dict[str, int]:
        from tests.explore.driver import paths

        return paths.renumber(swarm, host)


class SendFirstPacket(Action):
    """`first packet HOST OTHER` twice starts the host's only task on a network, which sends one datagram."""

    verb, weight = "first packet", 4

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        require(model.setup.router)
        ends = model.setup.behind_router, dice.pick(model.setup.workers[:-1])
        yield " ".join([self.verb, *dice.sample(ends, 2)])

    def expect(self, model: Model, host: str, other: str) -> None:
        require_calm(model)
        require(model.setup.esp and model.drained.keys().isdisjoint({host, other}))

    def perform(self, swarm: Swarm, host: str, other: str) -> dict[str, int]:
        from tests.explore.driver import paths

        return paths.send_first_packets(swarm, host, other)
