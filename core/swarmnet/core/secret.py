"""Secret bytes that cannot be printed by accident."""

import hmac
from typing import NoReturn


class SecretBytes:
    """Bytes that repr, str and format hide. Only `reveal` returns them.

    Comparison takes constant time. `erase` overwrites this copy, but not those that `reveal` returned.
    """

    __slots__ = ("_raw",)

    def __init__(self, raw: bytes) -> None:
        self._raw = bytearray(raw)

    def reveal(self) -> bytes:
        return bytes(self._raw)

    def erase(self) -> None:
        self._raw[:] = bytes(len(self._raw))

    def __len__(self) -> int:
        return len(self._raw)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SecretBytes) and hmac.compare_digest(self._raw, other._raw)

    def __hash__(self) -> NoReturn:
        raise TypeError("a secret cannot be hashed")

    def __repr__(self) -> str:
        return f"<secret, {len(self._raw)} bytes>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a secret cannot be pickled")
