"""Makes the backup key derivation (scrypt) cheap in tests. test_vectors.py checks the real parameters against
OpenSSL.
"""

import pytest
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from swarmnet.core import backup


def make_cheap(monkeypatch: pytest.MonkeyPatch) -> None:
    def cheap(*, salt: bytes, length: int, n: int, r: int, p: int) -> Scrypt:
        return Scrypt(salt=salt, length=length, n=min(n, 2), r=r, p=p)

    monkeypatch.setattr(backup, "Scrypt", cheap)
