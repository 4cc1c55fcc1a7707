import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.sim.cluster import MANAGERS_KEY, NETWORK, signed

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.ids import make_id
from swarmnet.core.network.endpoints import public_key
from swarmnet.core.network.gossip import messages, wire_ids
from swarmnet.core.network.gossip.limits import MAX_DELTA_BYTES, MAX_META_BYTES
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.messages import (
    Ack,
    Nack,
    Ping,
    PingRequest,
    ProbeMessage,
    delta_frames,
    split_frames,
)
from swarmnet.core.network.gossip.signatures import Verifier
from swarmnet.core.network.gossip.table import Delta, Entry
from swarmnet.core.network.gossip.wire_ids import Malformed, pack_id, unpack_id

RUMOR = Rumor("a", "10.0.0.1:7946", 5, State.SUSPECT, "b", 77, b"meta")
ENDPOINT, SIGNATURE = signed("a", "10.0.1.3")
DELTA = Delta("a", 40, 55, (Entry("a", ENDPOINT.id, 50, ENDPOINT, SIGNATURE), Entry("a", "gone", 55)))


def raw(frame: bytes) -> bytes:
    (only,), _ = messages.parse_network(frame)
    return only


def test_rumors_and_deltas_round_trip() -> None:
    assert messages.parse_cluster(messages.rumor_frame(RUMOR)) == (None, [RUMOR])
    ((_, frame),) = delta_frames(DELTA)
    assert messages.parse_delta(NETWORK, raw(frame)) == DELTA


def test_concatenated_frames_form_one_message() -> None:
    other = RUMOR._replace(node_id="c")
    together = Ack(3).frame() + messages.rumor_frame(RUMOR) + messages.rumor_frame(other)
    assert messages.parse_cluster(together) == (Ack(3), [RUMOR, other])
    with pytest.raises(Malformed):
        messages.parse_cluster(together[:-1])
    with pytest.raises(Malformed):
        messages.parse_cluster(together + Ack(4).frame())
    with pytest.raises(Malformed):
        messages.parse_network(together)


@pytest.mark.parametrize("probe", [Ping(1, 2, 3, 4), Ack(5, 6), Nack(7), PingRequest(8, "a")])
def test_probe_messages_round_trip(probe: ProbeMessage) -> None:
    assert messages.parse_cluster(probe.frame()) == (probe, [])


def test_long_delta_is_split_into_consecutive_pieces_that_fit() -> None:
    entries = [
        Entry("a", endpoint.id, 41 + number, endpoint, signature)
        for number, (endpoint, signature) in enumerate(signed("a", f"10.0.2.{last}") for last in range(1, 60))
    ]
    pieces = delta_frames(Delta("a", 40, 200, tuple(entries)))
    assert all(len(frame) <= MAX_DELTA_BYTES for _, frame in pieces)
    assert [piece.since for piece, _ in pieces] == [40, *(piece.until for piece, _ in pieces[:-1])]
    assert pieces[-1][0].until == 200
    assert [
        e for piece, _ in pieces for e in messages.parse_delta(NETWORK, raw(dict(pieces)[piece])).entries
    ] == entries


@given(st.binary(min_size=16, max_size=16))
def test_swarmnet_id_packs_into_seventeen_bytes(random: bytes) -> None:
    node_id = make_id(random)
    assert len(pack_id(node_id)) == 17
    assert unpack_id(pack_id(node_id)) == node_id


@pytest.mark.parametrize("node_id", ["n001", "x" * 64, "z" * 25, "a.b-c_d"])
def test_other_ids_round_trip(node_id: str) -> None:
    assert unpack_id(pack_id(node_id)) == node_id


@pytest.mark.parametrize("packed", [b"", b"x" * 65, b"a\nb", "ä".encode(), b"\0" * 16, b"\0" * 18])
def test_invalid_id_is_malformed(packed: bytes) -> None:
    with pytest.raises(Malformed):
        unpack_id(packed)


@pytest.mark.parametrize(
    "change",
    [
        {"node_id": b""},
        {"address": "host.example:7946"},
        {"address": "10.0.0.1"},
        {"address": "10.0.0.1:0"},
        {"address": "10.0.0.1:65536"},
        {"address": "10.0.0.1:+7"},
        {"incarnation": 1 << 63},
        {"state": 0},
        {"state": 9},
        {"suspected_by": b"\x00"},
        {"meta": bytes(MAX_META_BYTES + 1)},
    ],
)
def test_rumor_with_invalid_field_is_malformed(change: dict[str, object]) -> None:
    message = pb.Rumor.FromString(split_frames(messages.rumor_frame(RUMOR))[0][1])
    for name, value in change.items():
        setattr(message, name, value)
    with pytest.raises(Malformed):
        messages.parse_rumor(message.SerializeToString())


@pytest.mark.parametrize(
    "change",
    [
        {"owner": b""},
        {"until": 0},
        {"until": 1 << 63},
        {"span": 0},
        {"span": 56},
        {"rest": (1 << 63) - 1},
    ],
)
def test_delta_with_invalid_field_is_malformed(change: dict[str, object]) -> None:
    ((_, frame),) = delta_frames(DELTA)
    message = pb.TableDelta.FromString(raw(frame))
    for name, value in change.items():
        setattr(message, name, value)
    with pytest.raises(Malformed):
        messages.parse_delta(NETWORK, message.SerializeToString())


@pytest.mark.parametrize(
    "change",
    [
        {"task_id": b"../x"},
        {"before": 15},
        {"ip": b"123"},
        {"mac": b"12345"},
        {"signature": b""},
        {"signature": bytes(9999)},
    ],
)
def test_entry_with_invalid_field_is_malformed(change: dict[str, object]) -> None:
    ((_, frame),) = delta_frames(DELTA)
    message = pb.TableDelta.FromString(raw(frame))
    for name, value in change.items():
        setattr(message.entries[0], name, value)
    with pytest.raises(Malformed):
        messages.parse_delta(NETWORK, message.SerializeToString())


def test_ipv6_address_is_accepted() -> None:
    assert wire_ids.check_address("[fd00::1]:7946") == "[fd00::1]:7946"


def test_invalid_protobuf_is_malformed() -> None:
    for read in (messages.parse_rumor, lambda junk: messages.parse_delta(NETWORK, junk)):
        with pytest.raises(Malformed):
            read(b"\xff\xff\xff")


def test_only_endpoints_signed_by_the_managers_are_accepted() -> None:
    verifier = Verifier()
    assert not verifier.verify_endpoint(ENDPOINT, SIGNATURE)
    verifier.set_key(public_key(MANAGERS_KEY))
    other, _ = signed("b", "10.0.1.3")
    for _ in range(2):  # the second pass hits the cache
        assert verifier.verify_endpoint(ENDPOINT, SIGNATURE)
        assert not verifier.verify_endpoint(other, SIGNATURE)
    verifier.set_key(bytes(32))
    assert not verifier.verify_endpoint(ENDPOINT, SIGNATURE)
