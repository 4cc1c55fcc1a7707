"""The state as it was at one index, and its encoding in small parts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.events import LoggedEvent
from swarmnet.core.store.objects import Object

_ROWS_AT_ONCE: Final = 100
"""Rows in one part of a snapshot: whoever encodes it holds up the event loop for as long as a part takes."""


@dataclass(frozen=True, repr=False)  # it has keys
class FrozenState:
    """Shallow copies of what a State has. It is no closure: compiled, a nested function is part of a cycle,
    and would keep all these objects until the garbage collector comes."""

    start: store.Snapshot
    tables: dict[str, list[Object]]
    rows: dict[str, int]
    events: list[LoggedEvent]
    requests: Callable[[], list[bytes]]

    def encoded(self, join: Callable[[Iterable[bytes]], bytes]) -> bytes:
        return join(self._parts())

    def _parts(self) -> Iterator[bytes]:
        """Encoded messages in a row are one message that has the fields of all (protobuf.dev, Encoding).

        In loops: compiled, a generator expression makes all of its parts before it gives the first."""
        yield self.start.SerializeToString()
        for name, objects in self.tables.items():
            for each in objects:
                yield _part(name, each)
        left = iter(self.rows.items())
        while some := list(islice(left, _ROWS_AT_ONCE)):
            yield _encoded_rows(some)
        for event in self.events:
            yield _part("event", event.message())
        yield from self.requests()


def _part(table: str, obj: Object) -> bytes:
    """A part of a snapshot: one object. The Change is made in place, because to copy one costs more than all
    the rest."""
    snapshot = store.Snapshot()
    getattr(snapshot.objects.add(), table).CopyFrom(obj)
    return snapshot.SerializeToString()


def _encoded_rows(rows: Iterable[tuple[str, int]]) -> bytes:
    snapshot = store.Snapshot()
    for id_, version in rows:
        snapshot.objects.add().scope_secrets.meta.MergeFrom(types.Meta(id=id_, version=version))
    return snapshot.SerializeToString()
