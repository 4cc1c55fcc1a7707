"""A member that has all of a network's keys cannot impersonate another, even briefly.

n002 is the forger, n001 has an endpoint and is the victim, and n000 and n003 observe.
"""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cryptography.exceptions import InvalidTag
from tests.sim.cluster import (
    NETWORK,
    Cluster,
    pair_key,
    scope_epochs,
    sealer,
    signed_delta,
    signed_rumor,
    voucher,
)

from swarmnet.core.network.endpoints import verify_claim
from swarmnet.core.network.gossip import messages, signatures
from swarmnet.core.network.gossip.limits import MAX_INVALID_RUMORS
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.messages import DELTA, FRAME_HEAD_BYTES, Ack, Ping, frame
from swarmnet.core.network.gossip.seal import Kind, Sealer, receiver
from swarmnet.core.network.gossip.signatures import delta_statement, statement
from swarmnet.core.network.gossip.sync import cluster_body, network_body
from swarmnet.core.network.gossip.table import Delta, Entry, Row
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes

HONEST = ("n000", "n001", "n003")


class Forger:
    def __init__(self, *, has_victims_key: bool = False, kind: Kind = Kind.DATAGRAM) -> None:
        self.kind = kind
        self.has_victims_key = has_victims_key
        self.cluster = Cluster(7, 4)
        self.cluster.publish("n001", "10.0.1.3")
        assert self.cluster.converges(3.0)
        self.cluster.run(3.0)
        for node in self.cluster.nodes.values():
            node.events.clear()

    def member(self, name: str) -> Rumor:
        return self.cluster.nodes[name].core.members()[0]

    def posing_as(self, name: str) -> Sealer:
        """Return a sealer for the named node, with the network's keys and the forger's pair key."""
        made = sealer(name, self.member(name).boot, HONEST, keys_of="n002")
        made._counter = 100_000
        return made

    def send(self, scope: str, body: bytes, sealer: Sealer) -> None:
        for name in ("n000", "n003"):
            node, to = self.cluster.nodes[name], receiver(name, self.member(name).boot)
            if self.kind is Kind.DATAGRAM:
                self.cluster.deliver(node, sealer.seal(scope, body, to))
            else:
                self._sync(name, scope, body, sealer)

    def _sync(self, name: str, scope: str, frames: bytes, sealer: Sealer) -> None:
        """Send the frames in a sync request, or in the reply to a sync that the named node starts."""
        node, challenge, ticket = self.cluster.nodes[name], bytes(16), 1
        core, now = node.core, node.clock.read(self.cluster.now)
        if self.kind is Kind.SYNC_REPLY:
            core._syncer.start(scope, sealer._node_id)
            ticket = core._syncer._last_ticket
            assert core.sync_begun(ticket, challenge)
        body = (
            cluster_body(ticket, 0, [frames])
            if scope == GOSSIP_SCOPE
            else network_body(ticket, None, [frames])
        )
        if self.kind is Kind.SYNC_REQUEST:
            core.receive_sync(sealer.seal_request(scope, body, name, challenge), challenge, now)
        else:
            reply = sealer.seal_reply(scope, body, receiver(name, self.member(name).boot), challenge)
            core.sync_answered(ticket, reply, now)
        self.cluster.settle(node)

    def send_rumors(self, *rumors: Rumor) -> None:
        """Send rumors under the forger's own identity, as if relaying them."""
        body = b"".join(
            map(messages.rumor_frame, map(signed_rumor, rumors) if self.has_victims_key else rumors)
        )
        self.send(GOSSIP_SCOPE, body, self.cluster.nodes["n002"].core._sealer)

    def deltas(self, *deltas: Delta) -> None:
        """Send deltas under the forger's own identity, as if relaying them."""
        frames = [encoded for each in deltas for _, encoded in messages.delta_frames(each)]
        if self.has_victims_key:
            frames = [signed_delta("n001", each[FRAME_HEAD_BYTES:]) for each in frames]
        self.send(NETWORK, b"".join(frames), self.cluster.nodes["n002"].core._sealer)

    def row(self) -> Row:
        """Return the forger's copy of the victim's row."""
        row = self.cluster.nodes["n002"].core._networks[NETWORK]._table.row("n001")
        assert row is not None
        return row

    def seen(self) -> list[object]:
        """Return the honest nodes' views of each other and of the endpoints."""
        cores = [self.cluster.nodes[name].core for name in HONEST]
        members = [
            {
                (m.node_id, m.address, m.boot, m.incarnation, m.state)
                for m in core.members()
                if m.node_id in HONEST
            }
            for core in cores
        ]
        return [members, [core.endpoints(NETWORK) for core in cores]]


def impersonation_with_the_forgers_pair_key(forger: Forger) -> None:
    sealer = forger.posing_as("n001")
    dead = forger.member("n003").in_state(State.SUSPECT, by="n001")
    for body in (Ack(1, 1).frame(), Ping(1, 1).frame(), messages.rumor_frame(dead)):
        forger.send(GOSSIP_SCOPE, body, sealer)
    forger.send(NETWORK, b"", sealer)


def another_boot(forger: Forger) -> None:
    victim = forger.member("n001")
    forger.send_rumors(victim._replace(incarnation=victim.incarnation + 1, boot=666))


def another_address_without_a_signature(forger: Forger) -> None:
    victim = forger.member("n001")
    forged = victim._replace(incarnation=victim.incarnation + 1, address="10.66.66.66:7946")
    forger.send_rumors(forged._replace(voucher=b"", signature=b""))


def another_address_signed_by_the_forger(forger: Forger) -> None:
    victim = forger.member("n001")
    forged = victim._replace(incarnation=victim.incarnation + 1, address="10.66.66.66:7946")
    signature = pair_key("n002").sign(statement(forged, left=False))
    forger.send_rumors(
        forged._replace(signature=signature), forged._replace(voucher=voucher("n002"), signature=signature)
    )


def a_refutation(forger: Forger) -> None:
    victim = forger.member("n001")
    forger.send_rumors(victim._replace(incarnation=victim.incarnation + 1))


def a_leave(forger: Forger) -> None:
    victim = forger.member("n001")
    forger.send_rumors(
        victim.in_state(State.LEFT), victim._replace(state=State.LEFT, incarnation=victim.incarnation + 1)
    )


def a_suspicion_at_a_future_incarnation(forger: Forger) -> None:
    victim = forger.member("n001")
    forger.send_rumors(
        victim._replace(state=State.SUSPECT, incarnation=victim.incarnation + 5, suspected_by="n003")
    )


def a_tombstone(forger: Forger) -> None:
    row = forger.row()
    gone = tuple(Entry("n001", task_id, row.known + 1) for task_id in row.entries)
    forger.deltas(Delta("n001", row.known, row.known + 1, gone))


def an_empty_row(forger: Forger) -> None:
    forger.deltas(Delta("n001", 0, forger.row().known + 5, ()))


def an_idle_endpoint(forger: Forger) -> None:
    row = forger.row()
    (held,) = row.entries.values()
    assert held.endpoint is not None
    idle = replace(held, time=row.known + 1, endpoint=replace(held.endpoint, serving=False))
    forger.deltas(Delta("n001", row.known, row.known + 1, (idle,)))


def a_delta_signed_by_the_forger(forger: Forger) -> None:
    ((_, encoded),) = messages.delta_frames(Delta("n001", 0, forger.row().known + 5, ()))
    raw = encoded[FRAME_HEAD_BYTES:]
    signed = messages.with_signature(raw, pair_key("n002").sign(delta_statement(NETWORK, raw)))
    forger.send(NETWORK, frame(DELTA, signed), forger.cluster.nodes["n002"].core._sealer)


def an_address_without_the_managers_signature(forger: Forger) -> None:
    (held,) = forger.row().entries.values()
    at = held.time + 1000
    taken = Entry(
        "n002",
        "mine",
        at,
        replace(held.endpoint, id="mine", node_id="n002", ip=held.endpoint.ip + 1),
        held.signature,
    )
    ((_, encoded),) = messages.delta_frames(Delta("n002", 0, at, (taken,)))
    raw = encoded[FRAME_HEAD_BYTES:]
    signed = messages.with_signature(raw, pair_key("n002").sign(delta_statement(NETWORK, raw)))
    forger.send(NETWORK, frame(DELTA, signed), forger.cluster.nodes["n002"].core._sealer)


FORGERIES: list[Callable[[Forger], None]] = [
    impersonation_with_the_forgers_pair_key,
    another_boot,
    another_address_without_a_signature,
    another_address_signed_by_the_forger,
    a_refutation,
    a_leave,
    a_suspicion_at_a_future_incarnation,
    a_tombstone,
    an_empty_row,
    an_idle_endpoint,
    a_delta_signed_by_the_forger,
    an_address_without_the_managers_signature,
]


@pytest.mark.parametrize("forge", FORGERIES, ids=lambda each: each.__name__)
@pytest.mark.parametrize("kind", Kind)
def test_impersonation_has_no_effect(forge: Callable[[Forger], None], kind: Kind) -> None:
    forger = Forger(kind=kind)
    before = forger.seen()
    forge(forger)
    assert forger.seen() == before
    changed = forger.cluster.run(3.0, lambda: forger.seen() != before)
    assert not changed
    assert not any(forger.cluster.nodes[name].events for name in HONEST)


@pytest.mark.parametrize("forge", [another_boot, a_refutation, a_tombstone, an_empty_row])
@pytest.mark.parametrize("kind", Kind)
def test_forgery_is_detected_with_the_victims_key(forge: Callable[[Forger], None], kind: Kind) -> None:
    """The checks can fail: signed with the victim's key, the forgeries work briefly."""
    forger = Forger(has_victims_key=True, kind=kind)
    before = forger.seen()
    forge(forger)
    assert forger.seen() != before


@pytest.mark.parametrize("name", ["n001", "n002"])
def test_sync_is_answered_only_under_the_name_in_the_voucher(name: str) -> None:
    forger, challenge = Forger(), bytes(16)
    request = forger.posing_as(name).seal_request(GOSSIP_SCOPE, cluster_body(1, 0, []), "n000", challenge)
    reply = forger.cluster.nodes["n000"].core.receive_sync(request, challenge, forger.cluster.now)
    assert bool(reply) == (name == "n002")


@pytest.mark.parametrize("kind", Kind)
def test_invented_member_is_not_added(kind: Kind) -> None:
    forger = Forger(kind=kind)
    ghost = Rumor("ghost", "10.66.1.1:7946", 1, State.ALIVE, boot=1)
    key = PairKey(SecretBytes(b"g" * 32))
    signed = ghost._replace(
        voucher=key.public + key.signing_key + bytes(64), signature=key.sign(statement(ghost, left=False))
    )
    forger.send_rumors(ghost, signed)
    assert {m.node_id for m in forger.cluster.nodes["n000"].core.members()} == {*HONEST, "n002"}


@pytest.mark.parametrize("kind", Kind)
def test_one_sender_counts_as_one_accuser(kind: Kind) -> None:
    forger = Forger(kind=kind)
    victim = forger.member("n001")
    forger.send_rumors(
        *(victim.in_state(State.SUSPECT, by=name) for name in ("n003", "n000", "n002", "n009", "n010"))
    )
    member = forger.cluster.nodes["n000"].core._swim.members.get("n001")
    assert member is not None
    assert member.suspicion is not None
    assert member.suspicion._accusers == {"n002"}


def test_sender_of_many_invalid_rumors_is_ignored() -> None:
    forger = Forger()
    victim = forger.member("n001")
    core = forger.cluster.nodes["n000"].core
    verified = []
    verify = core._verifier.is_signed_by_member
    core._statements._verifier = SimpleNamespace(
        is_signed_by_member=lambda rumor: verified.append(rumor) or verify(rumor)
    )  # type: ignore[assignment]
    for number in range(3 * MAX_INVALID_RUMORS):
        forger.send_rumors(victim._replace(incarnation=victim.incarnation + 1 + number))
    assert len(verified) == MAX_INVALID_RUMORS


def test_sender_of_many_invalid_deltas_is_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(signatures, "MAX_INVALID_DELTAS", 20)
    verified = []
    monkeypatch.setattr(
        signatures, "verify_claim", lambda key, claim: verified.append(claim) or verify_claim(key, claim)
    )
    forger = Forger()
    forger.cluster.run(10.0)
    network, row = forger.cluster.nodes["n000"].core._networks[NETWORK], forger.row()
    verified.clear()
    for number in range(60):
        ((_, encoded),) = messages.delta_frames(Delta("n001", row.known, row.known + 1 + number, ()))
        forged = messages.with_signature(encoded[FRAME_HEAD_BYTES:], bytes(64))
        network.apply_deltas((forged,), 0.0, "n002")
    assert len(verified) == 20
    assert network.counters["dropped_not_the_owners"] == 60


def test_third_member_cannot_decrypt_messages() -> None:
    forger = Forger()
    captured: list[bytes] = []
    forger.cluster.on_datagram = lambda source, target, payload: (
        captured.append(payload) if (source, target) == ("n001", "n000") else None
    )
    forger.cluster.run(5.0)
    assert captured
    boot, secret = forger.member("n000").boot, scope_epochs(GOSSIP_SCOPE, 1).live[0].secret
    for payload in captured:
        cipher = forger.posing_as("n000").pairing.inbound(secret, "n001")
        with pytest.raises(InvalidTag):
            cipher.decrypt(payload[16:28], payload[28:], payload[:28] + receiver("n000", boot))
