"""Fuzz every gossip parser: datagrams, sync messages, table entries and signatures.

Junk must leave the state unchanged, cost at most one decryption, and be counted by its reason. `make fuzz
SECONDS=600` runs each target for that long.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import cache
from random import Random
from unittest.mock import patch

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from hypothesis import given
from hypothesis import strategies as st
from tests.fuzz.rounds import rounds
from tests.sim.cluster import MANAGERS_KEY, NETWORK, Cluster, sealer, signed, signed_delta, signed_rumor

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.endpoints import Endpoint, public_key, verify
from swarmnet.core.network.gossip import messages, pairing, sync
from swarmnet.core.network.gossip.limits import MAX_DATAGRAM_BYTES
from swarmnet.core.network.gossip.members import State
from swarmnet.core.network.gossip.messages import DELTA, Ping, PingRequest, frame
from swarmnet.core.network.gossip.seal import Sealer, receiver
from swarmnet.core.network.gossip.signatures import Verifier
from swarmnet.core.network.gossip.wire_ids import Malformed
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE

CHALLENGE = bytes(16)


class CountingCipher:
    """The real cipher, with a count of all nodes' decryptions."""

    count = 0

    def __init__(self, key: bytes) -> None:
        self._cipher = AESGCMSIV(key)
        self.encrypt = self._cipher.encrypt

    def decrypt(self, *arguments: bytes) -> bytes:
        CountingCipher.count += 1
        return self._cipher.decrypt(*arguments)


@pytest.fixture(autouse=True, scope="module")
def count_decryptions() -> Iterator[None]:
    with patch.object(pairing, "AESGCMSIV", CountingCipher):
        yield


class Target:
    """Node n000 in a running cluster, with the datagrams it received."""

    def __init__(self) -> None:
        self.recorded: list[bytes] = []
        cluster = Cluster(1, 3)
        cluster.on_datagram = lambda source, target, payload: self._record(target, payload)
        self.core = cluster.nodes["n000"].core
        cluster.publish("n001", "10.0.1.3")
        cluster.run(4.0)
        assert CountingCipher.count > 0
        self.core._sealer._channels.drop_ciphers(b"")
        self.boots = {member.node_id: member.boot for member in self.core.members()}
        self.cluster = cluster

    def _record(self, target: str, payload: bytes) -> None:
        if target == "n000":
            self.recorded.append(payload)

    def state(self) -> object:
        core = self.core
        return (
            core.members(),
            core.endpoints(NETWORK),
            core.next_deadline(),
            core.sizes(),
            core.installed(NETWORK),
        )

    def dropped(self) -> int:
        return sum(value for name, value in self.core.counters().items() if name.startswith("dropped_"))

    def start_sync(self, scope: str) -> int:
        """Start a sync with n002 and return its ticket."""
        self.core._syncer.start(scope, "n002")
        (request,) = self.core.take().syncs
        assert self.core.sync_begun(request.ticket, CHALLENGE) is not None
        return request.ticket

    def fail_syncs(self) -> None:
        """Fail all syncs that the node has requested."""
        for request in self.core.take().syncs:
            self.core.sync_answered(request.ticket, None, 10.0)

    def insider(self) -> Sealer:
        """Return the sealer of n002, a malicious worker."""
        bad = sealer("n002", self.boots["n002"], ["n000"])
        bad._counter = 1 << 40
        return bad


@cache
def target() -> Target:
    return Target()


def mutated(random: Random, samples: list[bytes]) -> bytes:
    """Return random bytes, or a sample with a few random mutations."""
    if random.random() < 0.2:
        return random.randbytes(random.randrange(MAX_DATAGRAM_BYTES + 1))
    data = bytearray(random.choice(samples))
    for _ in range(random.randint(1, 4)):
        place = random.randrange(len(data) + 1)
        match random.randrange(5):
            case 0 if place < len(data):
                data[place] ^= 1 << random.randrange(8)
            case 1 if place < len(data):
                data[place] = random.choice([0, 1, 0x7F, 0x80, 0xFF])
            case 2:
                del data[place:]
            case 3:
                data[place:place] = random.randbytes(random.randint(1, 9))
            case _:
                other = random.choice(samples)
                data[place:] = other[random.randrange(len(other) + 1) :]
        if not data:
            return b""
    return bytes(data)


def test_unauthenticated_datagrams_change_nothing() -> None:
    node, count = target(), 0
    before, samples = node.state(), node.recorded
    for random in rounds():
        junk = mutated(random, samples)
        dropped, opened = node.dropped(), CountingCipher.count
        node.core.receive(junk, 10.0)
        assert node.dropped() == dropped + 1, junk
        assert CountingCipher.count <= opened + 1, junk
        count += 1
    assert node.state() == before
    assert count > 100


def test_unauthenticated_sync_requests_change_nothing() -> None:
    node, count = target(), 0
    request = node.insider().seal_request(GOSSIP_SCOPE, b"", "n000", CHALLENGE)
    reply = node.insider().seal_reply(NETWORK, b"", receiver("n000", 1), CHALLENGE)
    before = node.state()
    for random in rounds():
        junk = mutated(random, [request, reply, *node.recorded])
        if junk == request:
            continue
        dropped, opened = node.dropped(), CountingCipher.count
        assert node.core.receive_sync(junk, CHALLENGE, 10.0) is None, junk
        assert node.dropped() == dropped + 1, junk
        assert CountingCipher.count <= opened + 1, junk
        count += 1
    assert node.state() == before
    assert count > 100


def test_unauthenticated_sync_replies_change_nothing() -> None:
    node, count = target(), 0
    boot = node.boots["n000"]
    replies = [
        node.insider().seal_reply(scope, b"", receiver("n000", boot), CHALLENGE)
        for scope in (GOSSIP_SCOPE, NETWORK)
    ]
    before = node.state()
    for random in rounds():
        junk = mutated(random, replies)
        if junk in replies:
            continue
        ticket = node.start_sync(random.choice([GOSSIP_SCOPE, NETWORK]))
        dropped, opened = node.dropped(), CountingCipher.count
        node.core.sync_answered(ticket, junk, 10.0)
        assert node.dropped() == dropped + 1, junk
        assert CountingCipher.count <= opened + 1, junk
        count += 1
    assert node.state() == before
    assert count > 100


def test_authenticated_junk_from_a_member_is_harmless() -> None:
    """The bodies are decrypted, and some are validly signed, but none raises or does harm."""
    node, count = Target(), 0
    delta, vector = _delta(*signed("n001", "10.0.1.3")), pb.Vector(owners=[1, 2], times=[3, 4], answer=True)
    rumors = b"".join(map(messages.rumor_frame, node.core.members()))
    samples = [
        Ping(7, 9, 8, 7).frame() + rumors,
        PingRequest(7, "n001").frame(),
        frame(DELTA, delta) + messages.vector_frame(vector),
        sync.cluster_body(1, 3, [rumors]),
        sync.network_body(1, vector, [frame(DELTA, delta)]),
    ]
    bad, to = node.insider(), receiver("n000", node.boots["n000"])
    for random in rounds():
        body, scope = mutated(random, samples), random.choice([GOSSIP_SCOPE, NETWORK])
        node.core.receive(bad.seal(scope, body, to), 10.0)
        node.core.receive_sync(bad.seal_request(scope, body, "n000", CHALLENGE), CHALLENGE, 10.0)
        node.fail_syncs()
        ticket = node.start_sync(scope)
        cluster = scope == GOSSIP_SCOPE
        reply = sync.cluster_body(ticket, 3, [body]) if cluster else sync.network_body(ticket, vector, [body])
        node.core.sync_answered(ticket, bad.seal_reply(scope, reply, to, CHALLENGE), 10.0)
        node.fail_syncs()
        node.core._statements.reset_penalties()
        node.core.receive(bad.seal(NETWORK, signed_delta("n001", mutated(random, [delta])), to), 10.0)
        with contextlib.suppress(Malformed):
            for rumor in messages.parse_cluster(mutated(random, [rumors]))[1]:
                node.core.receive(bad.seal(GOSSIP_SCOPE, messages.rumor_frame(signed_rumor(rumor)), to), 10.0)
        node.fail_syncs()
        count += 1
    assert {each.ip.compressed for each in node.core.endpoints(NETWORK)} <= {"10.0.1.3"}
    assert node.core.members()[0].state is State.ALIVE
    assert node.core.counters()["syncs_done"] > 0
    assert count > 100


def test_mutated_deltas_never_verify_with_another_endpoint() -> None:
    endpoint, signature = signed("n001", "10.0.1.3")
    verifier, key, real = Verifier(), public_key(MANAGERS_KEY), _delta(endpoint, signature)
    verifier.set_key(key)
    accepted = 0
    for random in rounds():
        raw = mutated(random, [real])
        try:
            parsed = messages.parse_delta(NETWORK, raw)
        except Malformed:
            continue
        for entry in parsed.entries:
            if entry.endpoint is not None and verifier.verify_endpoint(entry.endpoint, entry.signature):
                assert (entry.endpoint, entry.signature) == (endpoint, signature), raw
                accepted += 1
    assert accepted


def test_mutated_signatures_never_verify() -> None:
    endpoint, signature = signed("n001", "10.0.1.3")
    key = public_key(MANAGERS_KEY)
    for random in rounds():
        junk = mutated(random, [signature])
        assert verify(key, endpoint, junk) == (junk == signature), junk


def _delta(endpoint: Endpoint, signature: bytes) -> bytes:
    entry = pb.TableEntry(task_id=endpoint.id.encode(), ip=endpoint.ip.packed, signature=signature)
    owner = endpoint.node_id.encode()
    return pb.TableDelta(owner=owner, until=1 << 41, span=9, entries=[entry]).SerializeToString()


@given(st.binary(max_size=200))
def test_junk_changes_nothing_and_is_counted(junk: bytes) -> None:
    node = target()
    before, count = node.state(), node.dropped()
    node.core.receive(junk, 10.0)
    assert node.core.receive_sync(junk, CHALLENGE, 10.0) is None
    assert (node.state(), node.dropped()) == (before, count + 2)


PARSERS: list[Callable[[bytes], object]] = [
    messages.parse_rumor,
    lambda junk: messages.parse_delta(NETWORK, junk),
    messages.parse_cluster,
    messages.parse_network,
    lambda junk: sync.parse_body(pb.ClusterSync, junk),
    lambda junk: sync.parse_body(pb.NetworkSync, junk),
]


@pytest.mark.parametrize("parser", PARSERS)
@given(junk=st.binary(max_size=200))
def test_parsers_raise_only_malformed(parser: Callable[[bytes], object], junk: bytes) -> None:
    with contextlib.suppress(Malformed):
        parser(junk)
