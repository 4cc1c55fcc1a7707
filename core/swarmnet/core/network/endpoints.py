"""Signed endpoints: (network, endpoint id, IP, MAC, node), signed by the managers with Ed25519 (RFC 8032).

A worker accepts an endpoint only with such a signature, so a hostile worker cannot take over another's
address. On a dual-stack network only the IPv4 address is signed; the IPv6 address follows from it.

Endpoints that are created together are signed as one Merkle tree, because verifying a signature takes 100 us
and hashing a path 5 us.

    leaf        hash(0 . signed_bytes)        hash: the first 20 bytes of SHA-256
    node        hash(1 . left . right)        a node without a sibling moves up a level unchanged
    signed      label . root
    signature   64 bytes of Ed25519 . turns (u8) . the path: 20 bytes for each sibling, from the leaf up
                turns: bit i is set if sibling i is on the left

A single endpoint has only the 64 bytes over its `signed_bytes`, and no path.

Addresses are reused, and the earlier user's signature stays valid. So an endpoint has a number that increases
with each assignment of its address, and the highest wins (`latest`). The number is encoded as the leaf's
first sibling, on the right, so the signature covers it:

    sibling     "swarmnet no." . number (u64)

The DNS names of a numbered endpoint are covered in the same way, by a second sibling on the right:

    sibling     hash(2 . the names, joined by newlines)

A missing number is 0.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from itertools import batched
from typing import TYPE_CHECKING, Final, NamedTuple

from swarmnet.core.secret import SecretBytes

if TYPE_CHECKING:  # imported late: a starting worker needs Endpoint to answer DNS queries
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

_LABEL: Final = b"swarmnet/1 endpoint"
_LABEL_ROOT: Final = b"swarmnet/1 batch of endpoints"
_ED25519_BYTES: Final = 64
_HASH_BYTES: Final = 20
"""Hashes are short because each endpoint carries several. A forgery takes 2^160 hashes, or 2^128 with 2^32
leaves as targets.
"""
_LONGEST_PATH: Final = 5
BATCH: Final = 1 << _LONGEST_PATH
"""The most endpoints that share a signature; half as many with numbers, and a quarter with names too. Larger
batches would cost bytes and save almost nothing.
"""
MAX_NAMES_BYTES: Final = 400
"""The limit on an endpoint's names, counting two more bytes for each, so that it fits a gossip datagram."""
_NUMBERED: Final = b"swarmnet no."
_NUMBER_AT: Final = _ED25519_BYTES + 1 + len(_NUMBERED)
_FIRST_END: Final = _ED25519_BYTES + 1 + _HASH_BYTES
MIN_SIGNATURE_BYTES: Final = _ED25519_BYTES
MAX_SIGNATURE_BYTES: Final = _ED25519_BYTES + 1 + _LONGEST_PATH * _HASH_BYTES


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A container's interface on one overlay network, as gossip distributes it. `mac` is like
    02:42:0a:00:01:03.

    `serving`: it accepts new connections. `superseded`: it still runs, but a replacement takes them. These
    two are set by its node and are not signed. `number` grows each time its address is reassigned, and is
    signed, as are its own DNS `names`, of which the first is its hostname.
    """

    network_id: str
    id: str
    ip: IPv4Address | IPv6Address
    mac: str
    node_id: str
    serving: bool = True
    number: int = 0
    superseded: bool = False
    names: tuple[str, ...] = ()

    def signed_bytes(self) -> bytes:
        """Return the bytes that the signature covers: the label, then each field prefixed with its length
        (u16).
        """
        network, id_, node = self.network_id.encode(), self.id.encode(), self.node_id.encode()
        ip, mac = self.ip.packed, bytes.fromhex(self.mac.replace(":", ""))
        parts = [_LABEL]
        for part in (network, id_, ip, mac, node):
            parts += (len(part).to_bytes(2, "big"), part)
        return b"".join(parts)


class KeptEndpoints(NamedTuple):
    """The endpoints that a down node still has on a network, among those numbered up to `last_number`."""

    ids: frozenset[str]
    last_number: int

    def is_retired(self, endpoint: Endpoint) -> bool:
        return endpoint.number <= self.last_number and endpoint.id not in self.ids


def mac_of(address: str) -> str:
    """Return the MAC for an overlay address as docker does: 02:42 followed by the address's last
    four bytes."""
    return mac_of_packed(ip_address(address).packed)


def mac_of_packed(address: bytes) -> str:
    """Return the MAC for an address given as 4 or 16 bytes."""
    return "02:42:" + address[-4:].hex(":")


def paired_ipv6(ipv4: str, subnet: IPv6Network) -> str:
    """Return an endpoint's IPv6 address on a dual-stack network: the subnet's prefix, then its IPv4 address.

    Both addresses thus have the same MAC.

    >>> paired_ipv6("10.0.1.3", IPv6Network("fd00:1::/64"))
    'fd00:1::a00:103'
    """
    return str(subnet.network_address + int(IPv4Address(ipv4)))


def with_ipv6(endpoints: Iterable[Endpoint], subnets: Iterable[str]) -> list[Endpoint]:
    """Return the endpoints and, if `subnets` has an IPv6 one, a copy of each IPv4 endpoint with its IPv6
    address.
    """
    all_endpoints = list(endpoints)
    for subnet in (IPv6Network(each) for each in subnets if ":" in each):
        all_endpoints += [
            replace(endpoint, ip=IPv6Address(paired_ipv6(str(endpoint.ip), subnet)))
            for endpoint in all_endpoints
            if endpoint.ip.version == 4
        ]
    return all_endpoints


def latest(endpoints: Iterable[Endpoint]) -> tuple[Endpoint, ...]:
    """Return only the endpoints with the most recent assignment (highest `number`) of each IP address."""
    candidates = tuple(endpoints)
    highest: dict[IPv4Address | IPv6Address, int] = {}
    for endpoint in candidates:
        if endpoint.number >= highest.get(endpoint.ip, 0):
            highest[endpoint.ip] = endpoint.number
    return tuple(each for each in candidates if each.number == highest[each.ip])


def _signing_key(private: SecretBytes) -> Ed25519PrivateKey:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    return Ed25519PrivateKey.from_private_bytes(private.reveal())


def public_key(private: SecretBytes) -> bytes:
    """Return the 32-byte Ed25519 public key for a 32-byte private key."""
    return _signing_key(private).public_key().public_bytes_raw()


class Claim(NamedTuple):
    """A message and its unverified Ed25519 signature. Endpoints that were signed together share one."""

    message: bytes
    ed25519: bytes


def number_of(signature: bytes) -> int:
    """Return the address assignment number (`Endpoint.number`) in an endpoint's signature, or 0.

    Trust it only after verifying the signature.
    """
    first = signature[_ED25519_BYTES + 1 : _FIRST_END]
    if len(first) < _HASH_BYTES or not first.startswith(_NUMBERED) or signature[_ED25519_BYTES] & 1:
        return 0
    return int.from_bytes(signature[_NUMBER_AT:_FIRST_END], "big")


def signed_names(names: Sequence[str], signature: bytes) -> tuple[str, ...]:
    """Return `names` if they are the ones in an endpoint's signature, and otherwise none.

    Trust them only after verifying the signature.
    """
    if not names or signature[_FIRST_END : _FIRST_END + _HASH_BYTES] != _hash_names(names):
        return ()
    return tuple("\n".join(names).split("\n"))  # the hash does not tell two names from one with a newline


def sign(private: SecretBytes, endpoint: Endpoint) -> bytes:
    """Sign a single endpoint. The signature has 64 bytes, 85 with a number, and 105 with names too."""
    if endpoint.number:
        return _sign_batch(private, (endpoint,))[0]
    return _signing_key(private).sign(endpoint.signed_bytes())


def sign_all(private: SecretBytes, endpoints: Sequence[Endpoint]) -> list[bytes]:
    """Sign the endpoints in batches, and return one signature for each."""
    signatures = []
    batch_size = BATCH >> max([len(_own_siblings(each)) for each in endpoints], default=0)
    for batch in batched(endpoints, batch_size, strict=False):
        signatures += [sign(private, batch[0])] if len(batch) == 1 else _sign_batch(private, batch)
    return signatures


def claim(endpoint: Endpoint, signature: bytes) -> Claim | None:
    """Return the message and Ed25519 signature to verify for an endpoint; None if it is malformed."""
    ed25519, start = signature[:_ED25519_BYTES], _ED25519_BYTES + 1
    if len(signature) == _ED25519_BYTES:
        return Claim(endpoint.signed_bytes(), ed25519)
    length, rest = divmod(len(signature) - start, _HASH_BYTES)
    if rest or not 1 <= length <= _LONGEST_PATH:
        return None
    node, turns = _leaf(endpoint), signature[_ED25519_BYTES]
    for at in range(start, len(signature), _HASH_BYTES):
        sibling = signature[at : at + _HASH_BYTES]
        node = _node(sibling, node) if turns & 1 else _node(node, sibling)
        turns >>= 1
    return None if turns else Claim(_LABEL_ROOT + node, ed25519)


def verify_claim(public: bytes, claim: Claim) -> bool:
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(public).verify(claim.ed25519, claim.message)
    except InvalidSignature, ValueError:
        return False
    return True


def verify(public: bytes, endpoint: Endpoint, signature: bytes) -> bool:
    signed = claim(endpoint, signature)
    return signed is not None and verify_claim(public, signed)


def _sign_batch(private: SecretBytes, batch: Sequence[Endpoint]) -> list[bytes]:
    siblings = [_own_siblings(each) for each in batch]
    paths = [b"".join(each) for each in siblings]
    row = [reduce(_node, own, _leaf(each)) for each, own in zip(batch, siblings, strict=True)]
    places, turns = list(range(len(row))), [0] * len(row)
    while len(row) > 1:
        for index, place in enumerate(places):
            if (sibling := place ^ 1) < len(row):
                turns[index] |= (place & 1) << len(paths[index]) // _HASH_BYTES
                paths[index] += row[sibling]
        row = [_node(*pair) if len(pair) == 2 else pair[0] for pair in batched(row, 2, strict=False)]
        places = [place // 2 for place in places]
    key = _signing_key(private)
    ed25519 = key.sign(_LABEL_ROOT + row[0])
    return [ed25519 + bytes([turn]) + path for turn, path in zip(turns, paths, strict=True)]


def _own_siblings(endpoint: Endpoint) -> list[bytes]:
    """Return the start of an endpoint's path: the siblings that carry its number and its names."""
    if not endpoint.number:
        return []
    number = _NUMBERED + endpoint.number.to_bytes(8, "big")
    return [number, _hash_names(endpoint.names)] if endpoint.names else [number]


def _hash_names(names: Sequence[str]) -> bytes:
    return sha256(b"\2" + "\n".join(names).encode()).digest()[:_HASH_BYTES]


def _leaf(endpoint: Endpoint) -> bytes:
    return sha256(b"\0" + endpoint.signed_bytes()).digest()[:_HASH_BYTES]


def _node(left: bytes, right: bytes) -> bytes:
    return sha256(b"\1" + left + right).digest()[:_HASH_BYTES]
