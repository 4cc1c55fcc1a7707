import pytest
from cryptography.hazmat.primitives import hashes, hmac
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.core.limits import MAX_NETWORKS, MAX_NODES
from swarmnet.core.network.keys.derivation import (
    GOSSIP_SCOPE,
    EpochSecret,
    esp_key,
    gossip_pair_key,
    spi,
    split_spi,
)
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role, epochs
from swarmnet.core.secret import SecretBytes

SECRET = SecretBytes(bytes(range(32)))


def epoch(number: int = 1, scope: str = "net", secret: SecretBytes = SECRET) -> EpochSecret:
    return EpochSecret(scope, number, secret)


def _hkdf(secret: bytes, info: bytes, length: int) -> bytes:
    """Compute HKDF as in RFC 5869, independently of the library and of our encoding of the info."""

    def mac(key: bytes, data: bytes) -> bytes:
        one = hmac.HMAC(key, hashes.SHA256())
        one.update(data)
        return one.finalize()

    key, out, block = mac(bytes(32), secret), b"", b""
    for counter in range(1, -(-length // 32) + 1):
        block = mac(key, block + info + bytes([counter]))
        out += block
    return out[:length]


def test_the_esp_key_is_hkdf_over_label_epoch_scope_and_both_nodes() -> None:
    info = b"swarmnet/1 esp" + (7).to_bytes(8, "big") + b"\x00\x03net" + b"\x00\x01a" + b"\x00\x01b"
    assert esp_key(epoch(7), "a", "b").reveal() == _hkdf(SECRET.reveal(), info, 36)


def test_pair_key_material_appends_pair_secret_to_epoch_secret() -> None:
    info = b"swarmnet/1 esp pair" + (7).to_bytes(8, "big") + b"\x00\x03net" + b"\x00\x01a" + b"\x00\x01b"
    shared = SecretBytes(bytes(range(32, 64)))
    made = esp_key(epoch(7), "a", "b", shared).reveal()
    assert made == _hkdf(SECRET.reveal() + shared.reveal(), info, 36)


def test_the_gossip_key_is_hkdf_over_label_epoch_scope_sender_and_receiver() -> None:
    info = b"swarmnet/1 gossip pair" + (7).to_bytes(8, "big") + b"\x00\x03net" + b"\x00\x01a\x00\x01b"
    shared = SecretBytes(bytes(range(32, 64)))
    made = gossip_pair_key(epoch(7), "a", "b", shared).reveal()
    assert made == _hkdf(SECRET.reveal() + shared.reveal(), info, 32)


def test_no_two_uses_share_a_key() -> None:
    made = [
        *(
            esp_key(epoch(n, s), a, b).reveal()
            for n in (1, 2)
            for s in ("x", "y")
            for a, b in ("ab", "ba", "ac")
        ),
        *(
            gossip_pair_key(epoch(n, s), a, b, SECRET).reveal()
            for n in (1, 2)
            for s in "xy"
            for a, b in ("ab", "ba", "ac")
        ),
        esp_key(epoch(), "ab", "c").reveal(),
        esp_key(epoch(), "a", "bc").reveal(),
    ]
    assert len({key[:32] for key in made}) == len(made)


@given(st.integers(1, MAX_NETWORKS), st.integers(0, MAX_NODES), st.integers(1, 1 << 40))
def test_spi_round_trips_and_is_never_reserved(network: int, node: int, number: int) -> None:
    value = spi(network, node, number)
    assert split_spi(value) == (network, node, number % 16)
    assert 255 < value < 1 << 32


@given(st.integers(1, 1 << 30))
def test_the_live_epochs_of_one_sender_have_different_spis(first: int) -> None:
    assert len({spi(1, 1, first + step) for step in range(3)}) == 3


@pytest.mark.parametrize(
    ("network", "node", "number"), [(0, 1, 1), (4096, 1, 1), (1, -1, 1), (1, 65536, 1), (1, 1, 0)]
)
def test_spi_rejects_values_out_of_range(network: int, node: int, number: int) -> None:
    with pytest.raises(ValueError, match="cannot build an SPI"):
        spi(network, node, number)


@pytest.mark.parametrize(("number", "length"), [(0, 32), (1, 31), (1, 33)])
def test_a_secret_has_32_bytes_and_epochs_start_at_1(number: int, length: int) -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        EpochSecret("net", number, SecretBytes(bytes(length)))


def test_epochs_are_sorted_and_report_the_current_one() -> None:
    live = epochs(
        "net", [Epoch(epoch(6), Role.NEXT), Epoch(epoch(5), Role.CURRENT), Epoch(epoch(4), Role.PREVIOUS)]
    )
    assert live.numbers() == (4, 5, 6)
    assert live.current is not None
    assert live.current.number == 5
    assert epochs("net", [Epoch(epoch(1), Role.NEXT)]).current is None


@pytest.mark.parametrize(
    "live",
    [
        [Epoch(epoch(n), Role.PREVIOUS) for n in (1, 2, 3, 4)],
        [Epoch(epoch(1), Role.CURRENT), Epoch(epoch(2), Role.CURRENT)],
        [Epoch(epoch(1), Role.CURRENT), Epoch(epoch(1), Role.NEXT)],
        [Epoch(epoch(1, scope="other"), Role.CURRENT)],
    ],
)
def test_inconsistent_epochs_are_rejected(live: list[Epoch]) -> None:
    with pytest.raises(ValueError, match="net"):
        Epochs("net", tuple(live))


def test_nodes_that_reuse_an_index_share_an_spi_but_no_key() -> None:
    """An index can be reused. Keys are derived from ids, so no nonce repeats under one key."""
    secret = EpochSecret("net", 17, SecretBytes(bytes(range(32))))
    assert spi(1, 7, 17) == spi(1, 7, 1)
    keys = [
        esp_key(secret, *ends).reveal()
        for node in ("removed", "new")
        for ends in ((node, "peer"), ("peer", node))
    ]
    assert len({key[:32] for key in keys}) == len({key[32:] for key in keys}) == 4


@pytest.mark.parametrize(("number", "expected"), [(1, 0x123_4567_9), (9, 0x123_4567_1), (16, 0x123_4567_8)])
def test_fallback_spi_inverts_the_top_bit_of_the_epoch(number: int, expected: int) -> None:
    assert spi(0x123, 0x4567, number, fallback=True) == expected


def test_gossip_scope_has_the_name_from_which_all_releases_derive_keys() -> None:
    assert GOSSIP_SCOPE == "gossip"
