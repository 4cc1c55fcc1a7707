"""Wire encodings of ids and scopes, and validation of received ids and addresses."""

from functools import lru_cache
from hashlib import sha256
from ipaddress import ip_address
from typing import Final

from swarmnet.core.ids import from_base36, is_id, make_id
from swarmnet.core.network.gossip.limits import MAX_ID_BYTES

SCOPE_TAG_BYTES: Final = 6
HANDLE_BYTES: Final = 8
_CACHE_SIZE: Final = 4096


class Malformed(Exception):
    """A received message is not validly encoded."""


@lru_cache(_CACHE_SIZE)
def scope_tag(scope: str) -> bytes:
    return sha256(b"swarmnet/1 scope" + scope.encode()).digest()[:SCOPE_TAG_BYTES]


@lru_cache(_CACHE_SIZE)
def short_tag(scope: str) -> int:
    """Return a nonzero 32-bit id for a gossip scope (a network or the cluster): the start of `scope_tag`."""
    return int.from_bytes(scope_tag(scope)[:4], "big") or 1


@lru_cache(_CACHE_SIZE)
def handle(node_id: str) -> bytes:
    """Return the 8-byte hash that stands for a node id in headers and version vectors."""
    return sha256(b"swarmnet/1 sender" + node_id.encode()).digest()[:HANDLE_BYTES]


@lru_cache(_CACHE_SIZE)
def handle_number(node_id: str) -> int:
    return int.from_bytes(handle(node_id), "big")


@lru_cache(_CACHE_SIZE)
def pack_id(text: str) -> bytes:
    """Encode an id: a zero byte and 16 bytes for a swarmnet id, ASCII for any other."""
    if is_id(text):
        try:
            return b"\0" + from_base36(text, 16)
        except ValueError:
            pass  # 25 digits above 2^128, which no generated id has
    return text.encode()


@lru_cache(_CACHE_SIZE)
def unpack_id(packed: bytes) -> str:
    """Decode an id written by `pack_id`, or raise Malformed. The check is strict because ids reach logs."""
    if packed[:1] == b"\0" and len(packed) == 17:
        return make_id(packed[1:])
    try:
        text = packed.decode("ascii")
    except UnicodeDecodeError as error:
        raise Malformed("id") from error
    if not 1 <= len(text) <= MAX_ID_BYTES or not all(c.isalnum() or c in "-_." for c in text):
        raise Malformed("id")
    return text


@lru_cache(_CACHE_SIZE)
def check_address(text: str) -> str:
    """Return `text` if it is a literal IP:port, or raise Malformed. Names from peers are never resolved."""
    host, _, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    try:
        address = ip_address(host[1:-1] if bracketed else host)
    except ValueError as error:
        raise Malformed("address") from error
    if "%" in host or bracketed != (address.version == 6):
        raise Malformed("address")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise Malformed("port")
    return text
