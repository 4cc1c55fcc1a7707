import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmnet.core.network.keys import epoch_pair_keys, pair_key, vouchers
from swarmnet.core.network.keys.pair_key import PairKey, check_public, check_signing_key
from swarmnet.core.secret import SecretBytes


def test_public_key_matches_x25519() -> None:
    private = bytes(range(32))
    expected = X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()
    assert PairKey(SecretBytes(private)).public == expected
    check_public(expected)


@pytest.mark.parametrize("public", [b"", bytes(31), bytes(33), bytes(32), b"\x01" + bytes(31)])
def test_malformed_and_low_order_keys_are_rejected(public: bytes) -> None:
    """The last two are low-order points, which give a publicly known secret."""
    with pytest.raises(ValueError, match=r".*"):
        check_public(public)


def test_shared_secret_is_symmetric_and_unique_to_the_pair() -> None:
    a, b, c = (PairKey(SecretBytes(bytes([seed]) * 32)) for seed in (1, 2, 3))
    assert a.secret_with(b.public) == b.secret_with(a.public)
    assert c.secret_with(a.public) not in (a.secret_with(b.public), b.secret_with(c.public))
    assert a.secret_with(b.public) is a.secret_with(b.public)
    with pytest.raises(ValueError, match=r".*"):
        a.secret_with(bytes(32))


def test_cache_of_shared_secrets_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b, c, d = (PairKey(SecretBytes(bytes([seed]) * 32)) for seed in (1, 2, 3, 4))
    first = a.secret_with(b.public)
    a.secret_with(c.public)
    assert a.secret_with(b.public) is first
    monkeypatch.setattr(pair_key, "_SECRETS_KEPT", 2)
    a.secret_with(d.public)
    assert a.secret_with(b.public) is not first


def test_signing_key_of_the_wrong_size_is_rejected() -> None:
    check_signing_key(PairKey(SecretBytes(bytes(pair_key.PAIR_KEY_BYTES))).signing_key)
    with pytest.raises(ValueError):
        check_signing_key(bytes(31))


def test_table_of_pair_keys_has_whole_entries_in_order_of_index() -> None:
    keys, table = {258: b"b" * 32, 1: b"a" * 32}, b"\0\1" + b"a" * 32 + b"\1\2" + b"b" * 32
    assert epoch_pair_keys.encode(keys) == table
    assert epoch_pair_keys.decode(table) == keys
    with pytest.raises(ValueError, match="67 bytes"):
        epoch_pair_keys.decode(table[:-1])


def test_voucher_holds_exactly_two_keys() -> None:
    private, pair, signing = SecretBytes(bytes(32)), b"p" * 32, b"s" * 32
    voucher = vouchers.vouch(private, "node", pair, signing)
    assert len(voucher) == vouchers.VOUCHER_BYTES
    assert (vouchers.pair_key(voucher), vouchers.signing_key(voucher)) == (pair, signing)
    for keys in ((pair[1:], signing), (pair, signing + b"s")):
        with pytest.raises(ValueError, match="32 bytes"):
            vouchers.vouch(private, "node", *keys)
