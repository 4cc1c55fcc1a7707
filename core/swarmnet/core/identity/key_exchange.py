"""Finds the key exchange group of a TLS 1.3 connection in its handshake. Python's ssl does not report it."""

from typing import Final

HYBRID: Final = "X25519MLKEM768"
"""The group that gRPC negotiates. gRPC bundles its own TLS library, so the host's OpenSSL does not matter."""
_NAMES: Final = {
    0x0017: "secp256r1",
    0x0018: "secp384r1",
    0x0019: "secp521r1",
    0x001D: "X25519",
    0x001E: "X448",
    0x11EB: "SecP256r1MLKEM768",
    0x11EC: HYBRID,
    0x11ED: "SecP384r1MLKEM1024",
}
"""From IANA's registry of TLS supported groups."""
_SESSION_ID_AT: Final = 5 + 4 + 2 + 32
"""Offset of the session id: after record header, message header, version and random (RFC 8446, 4.1.3)."""
_KEY_SHARE: Final = 51


def negotiated_group(first_record: bytes) -> str:
    """Return the key exchange group in a TLS ServerHello or HelloRetryRequest, or "" if it names none."""

    def number(at: int, size: int = 2) -> int:
        return int.from_bytes(first_record[at : at + size])

    at = _SESSION_ID_AT + 1 + number(_SESSION_ID_AT, 1) + 3  # the id, then cipher suite and compression
    end, at = min(at + 2 + number(at), len(first_record)), at + 2
    while at + 6 <= end:
        if number(at) == _KEY_SHARE:
            group = number(at + 4)
            return _NAMES.get(group, f"group {group:#06x}")
        at += 4 + number(at + 2)
    return ""


def is_post_quantum(group: str) -> bool:
    return "MLKEM" in group
