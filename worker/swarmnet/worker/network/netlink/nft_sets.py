"""Changes to the elements of nftables sets and maps, as netlink messages (linux/netfilter/nf_tables.h).

Keys and values are in the kernel's form: each field of a concatenation is padded to 4 bytes.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink.netlink import (
    CREATE,
    Message,
    Netlink,
    NetlinkError,
    attribute,
    attributes,
    nested,
    text,
    walk,
)

INET, NETDEV, BRIDGE = 1, 5, 7
"""The families of tables."""
_SUBSYSTEM: Final = 10
_ADD, _GET, _DELETE = (_SUBSYSTEM << 8 | each for each in (12, 13, 14))
_BEGIN, _END = (Message(kind, struct.pack("!BBH", 0, 0, _SUBSYSTEM)) for kind in (16, 17))
_GET_GENERATION: Final = _SUBSYSTEM << 8 | 16
_TABLE, _SET, _ELEMENTS = 1, 2, 3
_ELEMENT, _KEY, _DATA, _VALUE = 1, 1, 2, 1
_ELEMENTS_PER_MESSAGE: Final = 400
"""An attribute holds less than 64 KiB, and an element takes at most 148 bytes."""


class NftSet(NamedTuple):
    """An existing named set or map. Changes are returned as messages for `commit`."""

    family: int
    table: str
    name: str

    def add(self, elements: Mapping[bytes, bytes]) -> Iterator[Message]:
        """Return the messages that add elements, given as values by key. In a set, the values are empty."""
        return self._messages(_ADD, [_element(*each) for each in elements.items()], CREATE)

    def delete(self, keys: Iterable[bytes]) -> Iterator[Message]:
        """Return the messages that delete elements. Their transaction fails if an element is missing."""
        return self._messages(_DELETE, [_element(key) for key in keys])

    def flush(self) -> Message:
        return Message(_DELETE, self._header())

    def elements(self, netlink: Netlink) -> list[bytes]:
        """Return the encoded elements in the kernel, sorted. Raise OSError."""
        parts = (attributes(each[4:])[_ELEMENTS] for each in netlink.dump(_GET, self._header()))
        return sorted({bytes(part[start:end]) for part in parts for _, start, end in walk(part)})

    def keys(self, netlink: Netlink) -> list[bytes]:
        """Return the keys of the elements in the kernel. Raise OSError."""
        return [bytes(attributes(attributes(memoryview(e))[_KEY])[_VALUE]) for e in self.elements(netlink)]

    def has(self, netlink: Netlink, key: bytes) -> bool:
        """Report whether the set has an element, without listing it. Raise OSError."""
        try:
            netlink.ask(_GET, self._header() + nested(_ELEMENTS, _element(key)))
        except NetlinkError as error:
            if error.missing:
                return False
            raise
        return True

    def _header(self) -> bytes:
        return struct.pack("=B3x", self.family) + text(_TABLE, self.table) + text(_SET, self.name)

    def _messages(self, kind: int, elements: Sequence[bytes], flags: int = 0) -> Iterator[Message]:
        for start in range(0, len(elements), _ELEMENTS_PER_MESSAGE):
            listed = nested(_ELEMENTS, *elements[start : start + _ELEMENTS_PER_MESSAGE])
            yield Message(kind, self._header() + listed, flags)


def commit(netlink: Netlink, messages: Sequence[Message]) -> None:
    """Apply the messages as one transaction. Raise OSError if it fails, in which case nothing changed."""
    if messages:
        netlink.transact((_BEGIN, *messages, _END))


def generation(netlink: Netlink) -> bytes:
    """Return a value that changes with each nftables transaction in the socket's namespace. Raise OSError."""
    (answer,) = netlink.ask(_GET_GENERATION, bytes(4))
    return bytes(answer[8:12])


def _element(key: bytes, value: bytes = b"") -> bytes:
    data = nested(_DATA, attribute(_VALUE, value)) if value else b""
    return nested(_ELEMENT, nested(_KEY, attribute(_VALUE, key)), data)
