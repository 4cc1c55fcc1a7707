"""Comparison of nftables tables by content (linux/netfilter/nf_tables.h).

Only nft and the kernel know how a rule is encoded. So the expected content is found by installing the rules
in an empty namespace, and reading both copies in the same way.
"""

import struct
from collections.abc import Iterator, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink import nft_sets
from swarmnet.worker.network.netlink.closing import netfilter_socket
from swarmnet.worker.network.netlink.netlink import (
    Message,
    Netlink,
    attributes,
    string,
    text,
    walk,
)

OWN: Final = b"swarmnet"
"""The text in the name of every swarmnet table and in the comment of every swarmnet iptables rule."""
_TABLES, _CHAINS, _DELETE_CHAIN, _RULES, _SETS, _OBJECTS = (10 << 8 | each for each in (1, 4, 5, 7, 10, 19))
_TABLE, _NAME, _TABLE_FLAGS = 1, 2, 2
_CHAIN_NAME, _HOOK, _POLICY, _CHAIN_TYPE = 3, 4, 5, 7
_RULE_CHAIN, _EXPRESSIONS, _EXPRESSION_NAME, _EXPRESSION_DATA, _LOOKUP_SET = 2, 4, 1, 2, 1
_SET_FLAGS, _ANONYMOUS, _DYNAMIC = 3, 0x1, 0x20
_SET_DEFINITION: Final = (_SET_FLAGS, 4, 5, 6, 7, 11)
"""The flags, the types and lengths of keys and values, and the timeout."""
_OBJECT_TYPE, _OBJECT_DATA, _PACKETS = 3, 4, 2
_COUNTER, _DROP = (1).to_bytes(4, "big"), bytes(4)


class Key(NamedTuple):
    """The identity of an nftables object. `kind` is the request that lists it."""

    family: int
    table: str
    kind: int
    name: str = ""


Content = dict[Key, list[object]]


def stray_chain_deletions(netlink: Netlink) -> list[Message]:
    """Return the messages that delete the empty chains that drop all packets in swarmnet's tables."""
    messages = []
    for family, table, found in _list(netlink, _CHAINS):
        if _DROP in _values(found, _POLICY) and table.startswith(OWN.decode()):
            place, name = struct.pack("=B3x", family) + text(_TABLE, table), string(found, _CHAIN_NAME)
            if not netlink.dump(_RULES, place + text(_RULE_CHAIN, name)):
                messages.append(Message(_DELETE_CHAIN, place + text(_CHAIN_NAME, name)))
    return messages


def differences(wanted: Content, found: Content) -> list[Key]:
    """Return the wanted objects that differ, and further objects in their tables that affect packets."""
    tables = {key[:2] for key in wanted}
    further = (key for key in found if key not in wanted and key[:2] in tables)
    return [
        *(key for key, value in wanted.items() if found.get(key) != value),
        *(key for key in further if key.kind == _RULES or (key.kind == _CHAINS and _DROP in found[key])),
    ]


def read(netlink: Netlink, only: bytes = OWN) -> Content:
    """Return the objects whose description contains `only`, without handles and what packets change."""
    content: Content = {}
    anonymous: Content = {}
    for family, table, found in _list(netlink, _TABLES, only):
        content[Key(family, table, _TABLES)] = _values(found, _TABLE_FLAGS)
    for family, table, found in _list(netlink, _CHAINS, only):
        key = Key(family, table, _CHAINS, string(found, _CHAIN_NAME))
        content[key] = _values(found, _HOOK, _POLICY, _CHAIN_TYPE)
    for family, table, found in _list(netlink, _OBJECTS, only):
        key = Key(family, table, _OBJECTS, string(found, _NAME))
        content[key] = [] if found[_OBJECT_TYPE] == _COUNTER else _values(found, _OBJECT_DATA)
    for family, table, found in _list(netlink, _SETS, only):
        key = Key(family, table, _SETS, string(found, _NAME))
        flags = int.from_bytes(found.get(_SET_FLAGS, b""), "big")
        elements = [] if flags & _DYNAMIC else nft_sets.NftSet(family, table, key.name).elements(netlink)
        (anonymous if flags & _ANONYMOUS else content)[key] = [*_values(found, *_SET_DEFINITION), elements]
    for family, table, found in _list(netlink, _RULES, only):
        key = Key(family, table, _RULES, string(found, _RULE_CHAIN))
        digest, sets = _decode_rule(bytes(found[_EXPRESSIONS]))
        # An anonymous set's content replaces its name, which the kernel chose.
        used = [anonymous.get(Key(family, table, _SETS, name), name) for name in sets]
        content.setdefault(key, []).append((digest, used))
    return content


def read_here(only: bytes = OWN) -> Content:
    """Call `read` in the calling thread's namespace."""
    with netfilter_socket() as netlink:
        return read(netlink, only)


def packet_counts(netlink: Netlink, family: int, table: str, only: bytes = b"") -> list[int]:
    """Return the packet counters in those rules of a table whose description contains `only`."""
    counts = []
    for body in netlink.dump(_RULES, struct.pack("=B3x", family) + text(_TABLE, table)):
        if b"counter" in (raw := bytes(body)) and only in raw:
            view = attributes(body[4:])[_EXPRESSIONS]
            for found in (attributes(view[start:end]) for _, start, end in walk(view)):
                if string(found, _EXPRESSION_NAME) == "counter":
                    counts.append(int.from_bytes(attributes(found[_EXPRESSION_DATA])[_PACKETS], "big"))
    return counts


@lru_cache(1024)
def _decode_rule(encoded: bytes) -> tuple[str, tuple[str, ...]]:
    """Return a digest of a rule, without counts and set names, and the names of the sets that it uses."""
    parts, sets, view = list[object](), [], memoryview(encoded)
    for _, start, end in walk(view):
        found = attributes(view[start:end])
        parts.append(name := string(found, _EXPRESSION_NAME))
        if name == "lookup":
            fields = attributes(found[_EXPRESSION_DATA])
            sets.append(string(fields, _LOOKUP_SET))
            parts += _values(fields, *sorted(fields.keys() - {_LOOKUP_SET}))
        elif name != "counter":
            parts += _values(found, _EXPRESSION_DATA)
    return sha256(repr(parts).encode()).hexdigest(), tuple(sets)


def _list(netlink: Netlink, kind: int, only: bytes = OWN) -> Iterator[tuple[int, str, dict[int, memoryview]]]:
    """Yield the family, table and attributes of each object of a kind."""
    for body in netlink.dump(kind, bytes(4)):
        if only in bytes(body):
            found = attributes(body[4:])
            yield body[0], string(found, _TABLE), found


def _values(found: Mapping[int, memoryview], *kinds: int) -> list[object]:
    return [bytes(found.get(kind, b"")) for kind in kinds]
