"""Keys of passphrases without the half second that each takes on purpose (core/backup.py).
tests/unit/core/
test_vectors.py holds the real cost against openssl's."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from swarmnet.core import backup


def make_cheap(monkeypatch: pytest.MonkeyPatch) -> None:
    def cheap(*, salt: bytes, length: int, n: int, r: int, p: int) -> Scrypt:
        return Scrypt(salt=salt, length=length, n=min(n, 2), r=r, p=p)

    monkeypatch.setattr(backup, "Scrypt", cheap)
