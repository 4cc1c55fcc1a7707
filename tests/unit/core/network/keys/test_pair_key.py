from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmnet.core.network.keys.pair_key import PairKey, check_public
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
