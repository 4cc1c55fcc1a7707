"""Reads many netlink messages of one kind, as a dump has them: most are built alike.

Where the attributes stood in one message is tried on the next one of its length, which so is unpacked in one
step; only a message that is built otherwise is walked through.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final, NamedTuple

from swarmnet.worker.network.netlink.netlink import TYPE_MASK, walk

_EMPTY: Final = "0s"
"""A field without a byte: what an attribute that is not there is read from."""


class _Shape(NamedTuple):
    """`all` unpacks a whole message; of its fields, `heads` are the attributes' lengths and types, which have
    to be `expected`, and `wanted` is what was asked for."""

    all: struct.Struct
    heads: Callable[[tuple[Any, ...]], Any]
    expected: Any
    wanted: Callable[[tuple[Any, ...]], tuple[Any, ...]]


class Reader:
    """Gives the fields of `header`, then the bytes of each of the attributes `kinds`: empty without one."""

    def __init__(self, header: struct.Struct, *kinds: int) -> None:
        self._header, self._kinds = header, kinds
        self._shapes: dict[int, _Shape] = {}

    def __call__(self, body: memoryview) -> tuple[Any, ...]:
        """ValueError for an attribute that runs over the end, struct.error for a message without a header."""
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
        asked = itemgetter(*range(field_count), *(places[kind] for kind in self._kinds))
        return _Shape(shape, all_heads, all_heads(shape.unpack_from(body)), asked)
