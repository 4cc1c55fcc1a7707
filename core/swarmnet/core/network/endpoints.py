"""Endpoints that the managers vouch for: (network, task, IP, MAC, node), signed with Ed25519 (RFC 8032).

A worker believes an endpoint only with such a signature, so one that turns bad cannot take over an address
that was given to somebody else.

A task that has an IPv6 address beside its IPv4 one on a network has one endpoint, that of the latter.

Endpoints that are made together are signed together: to verify a signature takes 100 us, to hash a path 5.

    leaf        hash(0 . signed_bytes)                  hash: SHA-256, its first 20 bytes
    node        hash(1 . left . right)                  of two neighbours; who has none stays for the next row
    signed      label . root
    signature   64 bytes of Ed25519 . turns (u8) . the path: 20 bytes for each neighbour, from the leaf up
                turns: bit i is set where neighbour i stands left

An endpoint that is alone has the 64 bytes over its `signed_bytes`, and no path.

An address is given out again once its task is forgotten, and the signature of that stays good. So an endpoint
has a number that grows with each assignment of its address, and the highest counts (`latest`). It stands
where the leaf's first neighbour does, to the right, and is signed with that:

    neighbour   "swarmnet no." . number (u64)

Release 0.1.0 ignores the number and verifies such a signature like any other. A missing number is 0.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from swarmnet.core.secret import SecretBytes

_LABEL: Final = b"swarmnet/1 endpoint"
_U16: Final = struct.Struct("!H")
_LABEL_ROOT: Final = b"swarmnet/1 batch of endpoints"
_ED25519_BYTES: Final = 64
_HASH_BYTES: Final = 20
"""A hash is short, because it travels with each endpoint: a forgery takes 2^160 hashes, with 2^32 leaves to
hit 2^128."""
_LONGEST_PATH: Final = 5
BATCH: Final = 1 << _LONGEST_PATH
"""How many endpoints share a signature, half as many if they have numbers. More would cost bytes and save
next to nothing."""
_NUMBERED: Final = b"swarmnet no."
_NUMBER_AT: Final = _ED25519_BYTES + 1 + len(_NUMBERED)
_FIRST_END: Final = _ED25519_BYTES + 1 + _HASH_BYTES
MIN_SIGNATURE_BYTES: Final = _ED25519_BYTES
MAX_SIGNATURE_BYTES: Final = _ED25519_BYTES + 1 + _LONGEST_PATH * _HASH_BYTES


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A task's place on one network. `mac` is written 02:42:0a:00:01:03.

    `serving`: whether it takes new connections. `superseded`: it still runs, and leaves them to a successor.
    Only its node says these, and they are not signed. `number`: the number of the assignment of its address,
    which the signature covers.
    """

    network_id: str
    id: str
    ip: IPv4Address | IPv6Address
    mac: str
    node_id: str
    serving: bool = True
    number: int = 0
    superseded: bool = False

    def signed_bytes(self) -> bytes:
        """What the signature covers: the label, then each field with its length (u16) before it."""
        network, id_, node = self.network_id.encode(), self.id.encode(), self.node_id.encode()
        ip, mac = self.ip.packed, bytes.fromhex(self.mac.replace(":", ""))
        parts = [_LABEL]
        for part in (network, id_, ip, mac, node):
            parts += (_U16.pack(len(part)), part)
        return b"".join(parts)


def mac_of(address: str) -> str:
    """The MAC of an overlay address: 02:42 and the last four bytes of it, as docker gives them out."""
    return mac_of_packed(ip_address(address).packed)


def mac_of_packed(address: bytes) -> str:
    """The MAC of an address that is given as 4 or 16 bytes."""
    return "02:42:" + address[-4:].hex(":")


def ipv6_beside(ipv4: str, subnet: IPv6Network) -> str:
    """The IPv6 address of the task that has this IPv4 address: the prefix of the subnet, then the IPv4
    address, so that both have the same MAC.

    >>> ipv6_beside("10.0.1.3", IPv6Network("fd00:1::/64"))
    'fd00:1::a00:103'
    """
    return str(subnet.network_address + int(IPv4Address(ipv4)))


def with_ipv6(endpoints: Iterable[Endpoint], subnets: Iterable[str]) -> list[Endpoint]:
    """The endpoints of a network with these subnets. Each one with an IPv4 address is followed by one with
    the IPv6 address beside it, if there is an IPv6 subnet."""
    all_endpoints = list(endpoints)
    for subnet in (IPv6Network(each) for each in subnets if ":" in each):
        all_endpoints += [
            replace(endpoint, ip=IPv6Address(ipv6_beside(str(endpoint.ip), subnet)))
            for endpoint in all_endpoints
            if endpoint.ip.version == 4
        ]
    return all_endpoints


def latest(endpoints: Iterable[Endpoint]) -> tuple[Endpoint, ...]:
    """The endpoints without those whose address was given to another task since. Two with the same number
    both stay, because nobody can tell which is newer."""
    heard = tuple(endpoints)
    highest: dict[IPv4Address | IPv6Address, int] = {}
    for endpoint in heard:
        if endpoint.number >= highest.get(endpoint.ip, 0):
            highest[endpoint.ip] = endpoint.number
    return tuple(each for each in heard if each.number == highest[each.ip])


def public_key(private: SecretBytes) -> bytes:
    """The 32-byte public key of a 32-byte private key."""
    return Ed25519PrivateKey.from_private_bytes(private.reveal()).public_key().public_bytes_raw()


class Claim(NamedTuple):
    """What the managers are said to have signed: one claim stands for all endpoints of its batch."""

    message: bytes
    ed25519: bytes


def number_of(signature: bytes) -> int:
    """The number of an endpoint with that signature; to be believed as soon as the signature is."""
    first = signature[_ED25519_BYTES + 1 : _FIRST_END]
    if len(first) < _HASH_BYTES or not first.startswith(_NUMBERED) or signature[_ED25519_BYTES] & 1:
        return 0
    return int.from_bytes(signature[_NUMBER_AT:_FIRST_END], "big")


def sign(private: SecretBytes, endpoint: Endpoint) -> bytes:
    """The signature of a single endpoint: 64 bytes, or 85 with a number."""
    if endpoint.number:
        return _sign_batch(private, (endpoint,))[0]
    return Ed25519PrivateKey.from_private_bytes(private.reveal()).sign(endpoint.signed_bytes())


def sign_all(private: SecretBytes, endpoints: Sequence[Endpoint]) -> list[bytes]:
    """The signature of each endpoint, made in batches."""
    signatures = []
    most = BATCH // 2 if any(each.number for each in endpoints) else BATCH
    for start in range(0, len(endpoints), most):
        batch = endpoints[start : start + most]
        signatures += [sign(private, batch[0])] if len(batch) == 1 else _sign_batch(private, batch)
    return signatures


def claim(endpoint: Endpoint, signature: bytes) -> Claim | None:
    """What has to be verified for that endpoint; None if that cannot be a signature."""
    ed25519, start = signature[:_ED25519_BYTES], _ED25519_BYTES + 1
    if len(signature) == _ED25519_BYTES:
        return Claim(endpoint.signed_bytes(), ed25519)
    length, rest = divmod(len(signature) - start, _HASH_BYTES)
    if rest or not 1 <= length <= _LONGEST_PATH:
        return None
    node, turns = _leaf(endpoint), signature[_ED25519_BYTES]
    for at in range(start, len(signature), _HASH_BYTES):
        neighbour = signature[at : at + _HASH_BYTES]
        node = _node(neighbour, node) if turns & 1 else _node(node, neighbour)
        turns >>= 1
    return None if turns else Claim(_LABEL_ROOT + node, ed25519)


def holds(public: bytes, claim: Claim) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(claim.ed25519, claim.message)
    except (InvalidSignature, ValueError):
        return False
    return True


def verify(public: bytes, endpoint: Endpoint, signature: bytes) -> bool:
    said = claim(endpoint, signature)
    return said is not None and holds(public, said)


def _sign_batch(private: SecretBytes, batch: Sequence[Endpoint]) -> list[bytes]:
    paths = [_NUMBERED + each.number.to_bytes(8, "big") if each.number else b"" for each in batch]
    row = [_node(_leaf(each), path) if path else _leaf(each) for each, path in zip(batch, paths, strict=True)]
    places, turns = list(range(len(row))), [0] * len(row)
    while len(row) > 1:
        for index, place in enumerate(places):
            if (neighbour := place ^ 1) < len(row):
                turns[index] |= (place & 1) << len(paths[index]) // _HASH_BYTES
                paths[index] += row[neighbour]
        pairs = [row[at : at + 2] for at in range(0, len(row), 2)]
        row = [_node(*pair) if len(pair) == 2 else pair[0] for pair in pairs]
        places = [place // 2 for place in places]
    key = Ed25519PrivateKey.from_private_bytes(private.reveal())
    ed25519 = key.sign(_LABEL_ROOT + row[0])
    return [ed25519 + bytes([turn]) + path for turn, path in zip(turns, paths, strict=True)]


def _leaf(endpoint: Endpoint) -> bytes:
    return sha256(b"\0" + endpoint.signed_bytes()).digest()[:_HASH_BYTES]


def _node(left: bytes, right: bytes) -> bytes:
    return sha256(b"\1" + left + right).digest()[:_HASH_BYTES]
