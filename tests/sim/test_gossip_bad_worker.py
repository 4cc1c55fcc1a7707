"""A malicious worker with every key but the managers' tries twenty forgeries, and does no lasting harm.

n002 is the attacker, n001 has an endpoint and is the victim, and n000, n003 and n004 observe. A few seconds
after each forgery, all honest nodes see the true state. No honest node is declared down, and none ever
accepts an endpoint that the managers did not sign for its node.
"""

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address

import pytest
from tests.sim.cluster import NETWORK, Cluster, sealer, signed, signed_delta, signed_rumor

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.limits import MAX_ENTRIES_PER_OWNER, MAX_JUMP, MAX_MEMBERS
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.outbox import MemberDown
from swarmnet.core.network.gossip.seal import Sealer, receiver
from swarmnet.core.network.gossip.table import Delta, Entry
from swarmnet.core.network.gossip.wire_ids import handle_number
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE

HONEST = ("n000", "n001", "n003", "n004")
AHEAD_MS = 1_000_000


class Attacker:
    """The attacker n002, which has stolen all pair keys, and so can seal and sign in any node's name."""

    def __init__(self) -> None:
        self.cluster = Cluster(7, 5)
        self.cluster.publish("n001", "10.0.1.3")
        self.cluster.publish("n003", "10.0.3.3")
        assert self.cluster.converges(2.0)
        self.cluster.run(2.0)
        self.endpoint, self.signature = signed("n001", "10.0.1.3")
        self.recorded: list[tuple[str, bytes]] = []
        self.now_ms = 1_700_000_000_000 + int(self.cluster.now * 1000)
        self._sealers: dict[str, Sealer] = {}

    def member(self, name: str) -> Rumor:
        return next(m for m in self.cluster.nodes["n000"].core.members() if m.node_id == name)

    def sealer(self, name: str) -> Sealer:
        if name not in self._sealers:
            made = self._sealers[name] = sealer(name, self.member(name).boot, HONEST)
            made._counter = 100_000  # above what that node has used itself
        return self._sealers[name]

    def send(self, scope: str, body: bytes, *targets: str, name: str = "n002") -> None:
        for target in targets or ("n000", "n003"):
            node = self.cluster.nodes[target]
            to = receiver(target, self.member(target).boot)
            self.cluster.deliver(node, self.sealer(name).seal(scope, body, to))

    def rumors(self, *rumors: Rumor, name: str = "n002") -> None:
        self.send(
            GOSSIP_SCOPE, b"".join(messages.rumor_frame(signed_rumor(each)) for each in rumors), name=name
        )

    def deltas(self, *deltas: Delta, name: str = "n002", targets: tuple[str, ...] = ()) -> None:
        for delta in deltas:
            for _, frame in messages.delta_frames(delta):
                body = signed_delta(delta.owner, frame[messages.FRAME_HEAD_BYTES :])
                self.send(NETWORK, body, *targets, name=name)

    def entry(self, owner: str, endpoint: Endpoint, ahead_ms: int = AHEAD_MS) -> Delta:
        until = self.now_ms + ahead_ms
        return Delta(owner, 0, until, (Entry(owner, endpoint.id, until, endpoint, self.signature),))


# The twenty forgeries


def takes_over_an_address(attacker: Attacker) -> None:
    attacker.deltas(attacker.entry("n002", replace(attacker.endpoint, id="mine", node_id="n002")))


def takes_over_a_task(attacker: Attacker) -> None:
    attacker.deltas(attacker.entry("n002", replace(attacker.endpoint, node_id="n002")))


def moves_an_endpoint_to_another_address(attacker: Attacker) -> None:
    attacker.deltas(
        attacker.entry(
            "n001", replace(attacker.endpoint, ip=ip_address("10.0.1.66"), mac="02:42:0a:00:01:42")
        )
    )


def moves_an_endpoint_to_another_network(attacker: Attacker) -> None:
    endpoint, attacker.signature = signed("n002", "10.0.1.3", network_id="another")
    attacker.deltas(attacker.entry("n002", replace(endpoint, network_id=NETWORK)))


def changes_a_mac(attacker: Attacker) -> None:
    attacker.deltas(attacker.entry("n001", replace(attacker.endpoint, mac="02:42:0a:00:01:66")))


def deletes_anothers_endpoint(attacker: Attacker) -> None:
    until = attacker.now_ms + AHEAD_MS
    attacker.deltas(Delta("n001", 0, until, (Entry("n001", attacker.endpoint.id, until),)))


def sends_an_empty_row_for_another(attacker: Attacker) -> None:
    attacker.deltas(Delta("n001", 0, attacker.now_ms + AHEAD_MS, ()), name="n001")


def revives_an_endpoint_that_was_withdrawn(attacker: Attacker) -> None:
    attacker.cluster.publish("n001")
    attacker.cluster.run(1.0)
    attacker.deltas(attacker.entry("n001", attacker.endpoint))


def replays_an_old_time(attacker: Attacker) -> None:
    attacker.deltas(attacker.entry("n001", attacker.endpoint, -AHEAD_MS), Delta("n001", 0, 1, ()))


def exhausts_a_clock(attacker: Attacker) -> None:
    attacker.deltas(Delta("n001", 0, (1 << 63) - 1, ()), Delta("n003", 0, attacker.now_ms + MAX_JUMP * 2, ()))
    attacker.rumors(attacker.member("n001")._replace(incarnation=(1 << 63) - 1))


def floods_with_tombstones(attacker: Attacker) -> None:
    until = attacker.now_ms + AHEAD_MS
    entries = tuple(Entry("n001", f"t{n}", until - n) for n in range(MAX_ENTRIES_PER_OWNER + 100))
    attacker.deltas(Delta("n001", until - len(entries), until, entries), targets=("n000",))


def floods_with_owners(attacker: Attacker) -> None:
    attacker.deltas(*(Delta(f"ghost{n}", 0, attacker.now_ms + n + 1, ()) for n in range(500)))


def leaves_gaps(attacker: Attacker) -> None:
    attacker.deltas(
        *(
            Delta("n001", attacker.now_ms + 10 * n, attacker.now_ms + 10 * n + 1, ())
            for n in range(1000, 1500)
        )
    )


def declares_another_dead(attacker: Attacker) -> None:
    for number, state in enumerate((State.SUSPECT, State.DEAD, State.LEFT)):
        forged = attacker.member("n001")._replace(
            incarnation=attacker.now_ms + AHEAD_MS + 10 * number, state=state
        )
        attacker.rumors(forged._replace(suspected_by="n003"))
        attacker.rumors(forged._replace(suspected_by="n004"), name="n003")
        attacker.cluster.run(0.5)


def forges_a_leave(attacker: Attacker) -> None:
    attacker.rumors(attacker.member("n001")._replace(state=State.LEFT), name="n001")


def changes_an_address(attacker: Attacker) -> None:
    attacker.rumors(
        attacker.member("n001")._replace(incarnation=attacker.now_ms + AHEAD_MS, address="10.66.66.66:7946")
    )


def changes_a_boot(attacker: Attacker) -> None:
    attacker.rumors(attacker.member("n001")._replace(incarnation=attacker.now_ms + AHEAD_MS, boot=666))


def invents_members(attacker: Attacker) -> None:
    """The fake members are added, suspected because they do not answer, declared dead and forgotten."""
    ghosts = [Rumor(f"ghost{n}", f"10.66.{n}.1:7946", 1, State.ALIVE, boot=n) for n in range(20)]
    attacker.rumors(*ghosts)
    assert all(len(node.core.members()) < MAX_MEMBERS for node in attacker.cluster.nodes.values())


def uses_up_anothers_counters(attacker: Attacker) -> None:
    """This makes n000 and n003 drop n001's own datagrams as replays."""
    attacker.sealer("n001")._counter = 1 << 50
    attacker.send(GOSSIP_SCOPE, b"", name="n001")
    attacker.send(NETWORK, b"", name="n001")


def floods_with_junk_replays_vectors_and_huge_messages(attacker: Attacker) -> None:
    node = attacker.cluster.nodes["n000"]
    now = node.clock.read(attacker.cluster.now)
    for number in range(2000):
        node.core.receive(bytes(1400), now)
        node.core.receive_sync(number.to_bytes(4, "big") * 500, bytes(16), now)
    assert node.core.receive_sync(bytes(4_000_000), bytes(16), now) is None
    vector = pb.Vector(
        owners=[handle_number("n000")], times=[attacker.now_ms + AHEAD_MS], answer=True, whole=True
    )
    for _ in range(200):
        attacker.send(NETWORK, messages.vector_frame(vector), "n000")


FORGERIES: list[Callable[[Attacker], None]] = [
    takes_over_an_address,
    takes_over_a_task,
    moves_an_endpoint_to_another_address,
    moves_an_endpoint_to_another_network,
    changes_a_mac,
    deletes_anothers_endpoint,
    sends_an_empty_row_for_another,
    revives_an_endpoint_that_was_withdrawn,
    replays_an_old_time,
    exhausts_a_clock,
    floods_with_tombstones,
    floods_with_owners,
    leaves_gaps,
    declares_another_dead,
    forges_a_leave,
    changes_an_address,
    changes_a_boot,
    invents_members,
    uses_up_anothers_counters,
    floods_with_junk_replays_vectors_and_huge_messages,
]


def settled(attacker: Attacker) -> bool:
    """Report whether all honest nodes see all members with their true addresses, boots and endpoints."""
    nodes = attacker.cluster.nodes
    true = {name: next(iter(node.core.members())) for name, node in nodes.items()}
    endpoints = {each[0] for node in nodes.values() for each in node.published}
    for name in HONEST:
        seen = {m.node_id: m for m in nodes[name].core.members() if m.node_id in nodes}
        if any(
            m.state is not State.ALIVE or (m.address, m.boot) != (true[n].address, true[n].boot)
            for n, m in seen.items()
        ):
            return False
        if len(seen) != len(nodes):
            return False
        own = {each[0] for each in nodes[name].published}
        if set(nodes[name].core.endpoints(NETWORK)) != endpoints - own:
            return False
    return True


def test_there_are_twenty_forgeries() -> None:
    assert len(set(FORGERIES)) == 20


@pytest.mark.parametrize("forge", FORGERIES, ids=lambda each: each.__name__)
def test_forgery_does_not_harm_honest_nodes(forge: Callable[[Attacker], None]) -> None:
    attacker = Attacker()
    genuine = {signed("n001", "10.0.1.3")[0], signed("n003", "10.0.3.3")[0]}
    accepted: set[Endpoint] = set()

    def look() -> bool:
        for name in HONEST:
            accepted.update(attacker.cluster.nodes[name].core.endpoints(NETWORK))
        return False

    forge(attacker)
    look()
    attacker.cluster.run(0.3, look)
    assert attacker.cluster.run(10.0, lambda: settled(attacker)), forge.__doc__
    attacker.cluster.run(3.0)
    assert settled(attacker)
    assert accepted <= genuine
    down = {
        event.node_id
        for name in HONEST
        for _, event in attacker.cluster.nodes[name].events
        if isinstance(event, MemberDown)
    }
    assert not down & set(HONEST)
    # The victim's next update must still arrive.
    attacker.cluster.publish("n001", "10.0.1.4")
    assert attacker.cluster.run(3.0, lambda: settled(attacker))


def test_successful_forgery_is_detected() -> None:
    """The checks can fail: with the managers' signature, the first forgery takes over the address."""
    attacker = Attacker()
    _, attacker.signature = signed("n002", "10.0.1.3", task_id="mine")
    takes_over_an_address(attacker)
    assert not settled(attacker)
