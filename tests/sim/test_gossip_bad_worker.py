"""A worker that holds all keys and has turned bad. It tries twenty forgeries; it harms nobody but itself.

n002 is the bad one, n001 runs a task and is the victim, n000, n003 and n004 look on. After each forgery, and
the few seconds in which the victim sets it right, everybody but n002 sees exactly what is true, nobody has
been given up, and no endpoint was ever believed that the managers did not sign for that very node.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address

import pytest
from tests.sim.cluster import NETWORK, Cluster, scope_epochs, signed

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


class Bad:
    """What n002 can do with its keys: say anything, in anybody's name, to anybody, as often as it likes."""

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
            made = self._sealers[name] = Sealer(name, self.member(name).boot)
            made._counter = 100_000  # above what that node has used itself
            for scope in (GOSSIP_SCOPE, NETWORK):
                made.set_epochs(scope_epochs(scope, 1))
        return self._sealers[name]

    def says(self, scope: str, body: bytes, *targets: str, name: str = "n002") -> None:
        for target in targets or ("n000", "n003"):
            node = self.cluster.nodes[target]
            to = receiver(target, self.member(target).boot)
            self.cluster.deliver(node, self.sealer(name).seal(scope, body, to))

    def rumors(self, *rumors: Rumor, name: str = "n002") -> None:
        self.says(GOSSIP_SCOPE, b"".join(map(messages.rumor_frame, rumors)), name=name)

    def deltas(self, *deltas: Delta, name: str = "n002", targets: tuple[str, ...] = ()) -> None:
        for delta in deltas:
            for _, frame in messages.delta_frames(delta):
                self.says(NETWORK, frame, *targets, name=name)

    def entry(self, owner: str, endpoint: Endpoint, ahead_ms: int = AHEAD_MS) -> Delta:
        until = self.now_ms + ahead_ms
        return Delta(owner, 0, until, (Entry(owner, endpoint.id, until, endpoint, self.signature),))


# -- the twenty forgeries ----------------------------------------------------------------------------------


def takes_over_an_address(bad: Bad) -> None:
    bad.deltas(bad.entry("n002", replace(bad.endpoint, id="mine", node_id="n002")))


def takes_over_a_task(bad: Bad) -> None:
    bad.deltas(bad.entry("n002", replace(bad.endpoint, node_id="n002")))


def moves_an_endpoint_to_another_address(bad: Bad) -> None:
    bad.deltas(bad.entry("n001", replace(bad.endpoint, ip=ip_address("10.0.1.66"), mac="02:42:0a:00:01:42")))


def moves_an_endpoint_to_another_network(bad: Bad) -> None:
    endpoint, bad.signature = signed("n002", "10.0.1.3", network_id="another")
    bad.deltas(bad.entry("n002", replace(endpoint, network_id=NETWORK)))


def bends_a_mac(bad: Bad) -> None:
    bad.deltas(bad.entry("n001", replace(bad.endpoint, mac="02:42:0a:00:01:66")))


def deletes_anothers_endpoint(bad: Bad) -> None:
    until = bad.now_ms + AHEAD_MS
    bad.deltas(Delta("n001", 0, until, (Entry("n001", bad.endpoint.id, until),)))


def says_that_another_has_nothing(bad: Bad) -> None:
    bad.deltas(Delta("n001", 0, bad.now_ms + AHEAD_MS, ()), name="n001")


def revives_an_endpoint_that_was_withdrawn(bad: Bad) -> None:
    bad.cluster.publish("n001")
    bad.cluster.run(1.0)
    bad.deltas(bad.entry("n001", bad.endpoint))


def tells_an_old_time_again(bad: Bad) -> None:
    bad.deltas(bad.entry("n001", bad.endpoint, -AHEAD_MS), Delta("n001", 0, 1, ()))


def pushes_a_clock_to_its_end(bad: Bad) -> None:
    bad.deltas(Delta("n001", 0, (1 << 63) - 1, ()), Delta("n003", 0, bad.now_ms + MAX_JUMP * 2, ()))
    bad.rumors(bad.member("n001")._replace(incarnation=(1 << 63) - 1))


def floods_with_tombstones(bad: Bad) -> None:
    until = bad.now_ms + AHEAD_MS
    entries = tuple(Entry("n001", f"t{n}", until - n) for n in range(MAX_ENTRIES_PER_OWNER + 100))
    bad.deltas(Delta("n001", until - len(entries), until, entries), targets=("n000",))


def floods_with_owners(bad: Bad) -> None:
    bad.deltas(*(Delta(f"ghost{n}", 0, bad.now_ms + n + 1, ()) for n in range(500)))


def leaves_gaps(bad: Bad) -> None:
    bad.deltas(*(Delta("n001", bad.now_ms + 10 * n, bad.now_ms + 10 * n + 1, ()) for n in range(1000, 1500)))


def talks_another_dead(bad: Bad) -> None:
    for number, state in enumerate((State.SUSPECT, State.DEAD, State.LEFT)):
        said = bad.member("n001")._replace(incarnation=bad.now_ms + AHEAD_MS + 10 * number, state=state)
        bad.rumors(said._replace(suspected_by="n003"))
        bad.rumors(said._replace(suspected_by="n004"), name="n003")
        bad.cluster.run(0.5)


def lets_another_say_goodbye(bad: Bad) -> None:
    bad.rumors(bad.member("n001")._replace(state=State.LEFT), name="n001")


def bends_an_address(bad: Bad) -> None:
    bad.rumors(bad.member("n001")._replace(incarnation=bad.now_ms + AHEAD_MS, address="10.66.66.66:7946"))


def bends_a_boot(bad: Bad) -> None:
    bad.rumors(bad.member("n001")._replace(incarnation=bad.now_ms + AHEAD_MS, boot=666))


def invents_members(bad: Bad) -> None:
    """They are taken in, suspected because they do not answer, given up, and forgotten."""
    ghosts = [Rumor(f"ghost{n}", f"10.66.{n}.1:7946", 1, State.ALIVE, boot=n) for n in range(20)]
    bad.rumors(*ghosts)
    assert all(len(node.core.members()) < MAX_MEMBERS for node in bad.cluster.nodes.values())


def uses_up_anothers_counters(bad: Bad) -> None:
    """So that n001 itself is not heard any more by n000 and n003."""
    bad.sealer("n001")._counter = 1 << 50
    bad.says(GOSSIP_SCOPE, b"", name="n001")
    bad.says(NETWORK, b"", name="n001")


def floods_with_junk_replays_vectors_and_huge_messages(bad: Bad) -> None:
    node = bad.cluster.nodes["n000"]
    now = node.clock.read(bad.cluster.now)
    for number in range(2000):
        node.core.receive(bytes(1400), now)
        node.core.receive_sync(number.to_bytes(4, "big") * 500, bytes(16), now)
    assert node.core.receive_sync(bytes(4_000_000), bytes(16), now) is None
    vector = pb.Vector(owners=[handle_number("n000")], times=[bad.now_ms + AHEAD_MS], answer=True, whole=True)
    for _ in range(200):
        bad.says(NETWORK, messages.vector_frame(vector), "n000")


FORGERIES: list[Callable[[Bad], None]] = [
    takes_over_an_address,
    takes_over_a_task,
    moves_an_endpoint_to_another_address,
    moves_an_endpoint_to_another_network,
    bends_a_mac,
    deletes_anothers_endpoint,
    says_that_another_has_nothing,
    revives_an_endpoint_that_was_withdrawn,
    tells_an_old_time_again,
    pushes_a_clock_to_its_end,
    floods_with_tombstones,
    floods_with_owners,
    leaves_gaps,
    talks_another_dead,
    lets_another_say_goodbye,
    bends_an_address,
    bends_a_boot,
    invents_members,
    uses_up_anothers_counters,
    floods_with_junk_replays_vectors_and_huge_messages,
]


def settled(bad: Bad) -> bool:
    """Everybody honest sees everybody, at the true addresses and boots, and exactly the true endpoints."""
    nodes = bad.cluster.nodes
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


def test_there_are_twenty() -> None:
    assert len(set(FORGERIES)) == 20


@pytest.mark.parametrize("forge", FORGERIES, ids=lambda each: each.__name__)
def test_it_harms_nobody_but_itself(forge: Callable[[Bad], None]) -> None:
    bad = Bad()
    genuine = {signed("n001", "10.0.1.3")[0], signed("n003", "10.0.3.3")[0]}
    believed: set[Endpoint] = set()

    def look() -> bool:
        for name in HONEST:
            believed.update(bad.cluster.nodes[name].core.endpoints(NETWORK))
        return False

    forge(bad)
    look()
    bad.cluster.run(0.3, look)
    assert bad.cluster.run(10.0, lambda: settled(bad)), forge.__doc__
    bad.cluster.run(3.0)
    assert settled(bad)
    assert believed <= genuine
    down = {
        event.node_id
        for name in HONEST
        for _, event in bad.cluster.nodes[name].events
        if isinstance(event, MemberDown)
    }
    assert not down & set(HONEST)
    # And the victim is still heard by all: what it says next arrives.
    bad.cluster.publish("n001", "10.0.1.4")
    assert bad.cluster.run(3.0, lambda: settled(bad))


def test_a_forgery_that_works_would_be_seen() -> None:
    """These tests can fail: with the managers' signature the first forgery takes the address over."""
    bad = Bad()
    _, bad.signature = signed("n002", "10.0.1.3", task_id="mine")
    takes_over_an_address(bad)
    assert not settled(bad)
