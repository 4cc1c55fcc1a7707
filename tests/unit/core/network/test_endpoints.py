from dataclasses import replace
from hashlib import sha256
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.core.network.endpoints import (
    BATCH,
    MAX_SIGNATURE_BYTES,
    MIN_SIGNATURE_BYTES,
    Endpoint,
    KeptEndpoints,
    claim,
    latest,
    mac_of,
    number_of,
    public_key,
    sign,
    sign_all,
    signed_names,
    verify,
    with_ipv6,
)
from swarmnet.core.secret import SecretBytes

PRIVATE = SecretBytes(bytes(range(32)))
PUBLIC = public_key(PRIVATE)
ENDPOINT = Endpoint("net", "task", ip_address("10.0.1.3"), "02:42:0a:00:01:03", "node")


def test_signed_endpoint_verifies() -> None:
    assert verify(PUBLIC, ENDPOINT, sign(PRIVATE, ENDPOINT))


@pytest.mark.parametrize(
    "other",
    [
        replace(ENDPOINT, network_id="net2"),
        replace(ENDPOINT, id="task2"),
        replace(ENDPOINT, ip=ip_address("10.0.1.4")),
        replace(ENDPOINT, ip=ip_address("::ffff:10.0.1.3")),
        replace(ENDPOINT, mac="02:42:0a:00:01:04"),
        replace(ENDPOINT, node_id="node2"),
        replace(ENDPOINT, network_id="nett", id="ask"),
    ],
)
def test_the_signature_is_for_exactly_that_endpoint(other: Endpoint) -> None:
    assert not verify(PUBLIC, other, sign(PRIVATE, ENDPOINT))


@given(st.binary(max_size=80), st.binary(max_size=40))
def test_random_bytes_fail_as_signature_and_as_key(signature: bytes, key: bytes) -> None:
    assert not verify(PUBLIC, ENDPOINT, signature)
    assert not verify(key, ENDPOINT, sign(PRIVATE, ENDPOINT))


def many(count: int) -> list[Endpoint]:
    return [replace(ENDPOINT, id=f"task{index}", ip=ip_address("10.0.1.3") + index) for index in range(count)]


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 7, 8, 13, BATCH - 1, BATCH, BATCH + 1, 3 * BATCH + 5])
def test_every_endpoint_of_a_batch_verifies(count: int) -> None:
    signatures = sign_all(PRIVATE, many(count))
    assert len(signatures) == count
    for endpoint, signature in zip(many(count), signatures, strict=True):
        assert verify(PUBLIC, endpoint, signature)
        assert MIN_SIGNATURE_BYTES <= len(signature) <= MAX_SIGNATURE_BYTES


@pytest.mark.parametrize("count", [2, 3, 7, BATCH])
def test_a_signature_of_a_batch_is_for_exactly_its_endpoint(count: int) -> None:
    endpoints = many(count)
    signatures = sign_all(PRIVATE, endpoints)
    for index, signature in enumerate(signatures):
        for other in (*endpoints[:index], *endpoints[index + 1 :], ENDPOINT, replace(ENDPOINT, node_id="n")):
            assert not verify(PUBLIC, other, signature)
        assert not verify(PUBLIC, endpoints[index], signature[:64])


def test_endpoints_of_a_batch_share_one_claim() -> None:
    endpoints = many(BATCH + 2)
    claims = {claim(*each) for each in zip(endpoints, sign_all(PRIVATE, endpoints), strict=True)}
    assert len(claims) == 2


@given(st.integers(0, 7 * 8 - 1), st.integers(0, 6))
def test_no_bit_of_a_signature_can_be_changed(bit: int, place: int) -> None:
    endpoints = many(7)
    signature = bytearray(sign_all(PRIVATE, endpoints)[place])
    at = bit * len(signature) // 56
    signature[at] ^= 1 << bit % 8
    assert not verify(PUBLIC, endpoints[place], bytes(signature))


@given(st.binary(min_size=65, max_size=MAX_SIGNATURE_BYTES + 20))
def test_random_merkle_path_does_not_verify(path: bytes) -> None:
    genuine = sign_all(PRIVATE, many(3))[0]
    assert not verify(PUBLIC, ENDPOINT, genuine[:64] + path[64:])
    assert not verify(PUBLIC, ENDPOINT, path)


@pytest.mark.parametrize("count", [1, 2, 3, 7, BATCH // 2, BATCH])
def test_signature_carries_the_endpoint_number(count: int) -> None:
    """`verify` is unchanged since 0.1.0, so a worker that knows no numbers also accepts the signature."""
    endpoints = [replace(each, number=900 + index) for index, each in enumerate(many(count))]
    for endpoint, signature in zip(endpoints, sign_all(PRIVATE, endpoints), strict=True):
        assert verify(PUBLIC, endpoint, signature)
        assert number_of(signature) == endpoint.number
        assert len(signature) <= MAX_SIGNATURE_BYTES
    assert {number_of(each) for each in sign_all(PRIVATE, many(count))} == {0}


def test_endpoint_number_cannot_be_raised_or_removed() -> None:
    signature = sign(PRIVATE, replace(ENDPOINT, number=7))
    raised = signature[:-1] + b"\x08"
    assert number_of(raised) == 8
    assert not verify(PUBLIC, ENDPOINT, raised)
    assert not verify(PUBLIC, ENDPOINT, signature[:64])


@pytest.mark.parametrize("holder", ["node1", "node9"])
def test_latest_assignment_of_an_address_wins(holder: str) -> None:
    """The earlier user's signature stays valid, and the order of the node ids must not matter."""
    former, now = replace(ENDPOINT, node_id="node5", number=3), replace(ENDPOINT, node_id=holder, number=4)
    other = replace(ENDPOINT, ip=ip_address("10.0.1.4"))
    assert latest([former, now, other]) == latest([now, former, other]) == (now, other)
    of_before = replace(former, number=0)
    assert latest([of_before, now]) == (now,)


def test_truncated_merkle_path_does_not_verify() -> None:
    """Leaves and inner nodes are hashed with different prefixes, so a shorter path proves nothing."""
    endpoints = many(4)
    for endpoint, signature in zip(endpoints, sign_all(PRIVATE, endpoints), strict=True):
        for length in (64, 65, 65 + 20):
            assert not verify(PUBLIC, endpoint, signature[:length])


@pytest.mark.parametrize(
    ("address", "mac"), [("10.0.1.3", "02:42:0a:00:01:03"), ("fd00::a00:103", "02:42:0a:00:01:03")]
)
def test_the_mac_follows_the_address(address: str, mac: str) -> None:
    assert mac_of(address) == mac


@pytest.mark.parametrize("count", [1, 3, BATCH])
def test_signature_covers_the_names(count: int) -> None:
    """A worker that knows no names also accepts the signature."""
    named = [replace(each, number=7, names=(f"mq-{n}", f"mq.{n}")) for n, each in enumerate(many(count))]
    box = sign(PRIVATE, replace(ENDPOINT, number=7, names=("box",)))
    for endpoint, signature in zip(named, sign_all(PRIVATE, named), strict=True):
        assert verify(PUBLIC, replace(endpoint, names=()), signature)
        assert number_of(signature) == 7
        assert signed_names(endpoint.names, signature) == endpoint.names
        assert signed_names(["box"], signature) == signed_names([*endpoint.names, "box"], signature) == ()
        renamed = signature[:85] + box[85:] + signature[105:]
        assert signed_names(["box"], renamed) == ("box",)
        assert not verify(PUBLIC, endpoint, renamed)


def test_longest_signature_has_five_siblings() -> None:
    assert max(map(len, sign_all(PRIVATE, [ENDPOINT] * 33))) == MAX_SIGNATURE_BYTES == 165
    assert sign_all(PRIVATE, []) == []


@pytest.mark.parametrize("path", [bytes(1), bytes(22), bytes(121), b"\2" + bytes(20)])
def test_empty_partial_or_long_path_and_unused_turns_are_malformed(path: bytes) -> None:
    assert claim(ENDPOINT, bytes(64) + path) is None


def test_number_is_a_whole_sibling_on_the_right() -> None:
    signature = sign(PRIVATE, replace(ENDPOINT, number=2**64 - 1))
    assert number_of(signature) == 2**64 - 1
    assert number_of(signature[:-1]) == number_of(signature[:64] + b"\1" + signature[65:]) == 0


def test_names_are_hashed_apart_from_leaves_and_nodes() -> None:
    signature = sign(PRIVATE, replace(ENDPOINT, number=1, names=("a", "b")))
    assert signature[85:] == sha256(b"\2a\nb").digest()[:20]
    assert signed_names((), signature[:85] + sha256(b"\2").digest()[:20]) == ()


@pytest.mark.parametrize(
    ("id_", "number", "retired"), [("kept", 7, False), ("other", 7, True), ("other", 8, False)]
)
def test_down_node_loses_the_known_endpoints_that_it_does_not_keep(id_, number, retired) -> None:
    assert (
        KeptEndpoints(frozenset({"kept"}), 7).is_retired(replace(ENDPOINT, id=id_, number=number)) == retired
    )


def test_ipv6_address_follows_from_the_signed_ipv4_address() -> None:
    paired = replace(ENDPOINT, ip=ip_address("fd00::a00:103"))
    assert with_ipv6([ENDPOINT], ["10.0.1.0/24", "fd00::/64"]) == [ENDPOINT, paired]
