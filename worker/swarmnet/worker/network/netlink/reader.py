"""Fast decoding of the similar netlink messages in a dump.

The attribute layout of one message is reused for the next one of the same length, which is then unpacked in
one step. Only a message with another layout is parsed attribute by attribute.
"""

import struct
from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final, NamedTuple

from swarmnet.worker.network.netlink.netlink import TYPE_MASK, walk

_EMPTY: Final = "0s"
"""A zero-length field, from which missing attributes are read."""


class _Shape(NamedTuple):
    """The cached attribute layout of netlink messages of one length.

    `all` unpacks a message. From its fields, `heads` selects the attribute headers, which must equal
    `expected`, and `wanted` selects the values to return.
    """

    all: struct.Struct
    heads: Callable[[tuple[Any, ...]], Any]
    expected: Any
    wanted: Callable[[tuple[Any, ...]], tuple[Any, ...]]


class Reader:
    """A netlink message decoder. It returns the fields of `header`, then each attribute in `kinds` or b""."""

    def __init__(self, header: struct.Struct, *kinds: int) -> None:
        self._header, self._kinds = header, kinds
        self._shapes: dict[int, _Shape] = {}

    def __call__(self, body: memoryview) -> tuple[Any, ...]:
        """Decode a netlink message. Truncation raises struct.error in the header, else ValueError."""
        shape = self._shapes.get(len(body))
        if shape is not None:
            fields = shape.all.unpack_from(body)
            if shape.heads(fields) == shape.expected:
                return shape.wanted(fields)
        self._shapes[len(body)] = shape = self._learn(body)
        return shape.wanted(shape.all.unpack_from(body))

    def _learn(self, body: memoryview) -> _Shape:
        field_count = len(self._header.unpack_from(body))
        layout, places, heads = (
            [self._header.format, _EMPTY],
            dict.fromkeys(self._kinds, field_count),
            [field_count],
        )
        at, field = self._header.size, field_count + 1
        for kind, start, end in walk(body, at):
            heads.append(field)
            wanted = kind & TYPE_MASK in places
            layout.append(f"{start - 4 - at}xI{end - start}{'s' if wanted else 'x'}")
            if wanted:
                places[kind & TYPE_MASK] = field + 1
            at, field = end, field + 1 + wanted
        shape, all_heads = struct.Struct("".join(layout)), itemgetter(*heads)
        select = itemgetter(*range(field_count), *(places[kind] for kind in self._kinds))
        return _Shape(shape, all_heads, all_heads(shape.unpack_from(body)), select)
