"""Preconditions on what there is not: that a name is free, or that nobody uses a network.

When two commands are decided at the same time, the second must not take effect if the first changed what it
was decided on. Where there are objects, their versions ensure that. For "the service named web" there may be
no object, so an entry stands for it: databases call that to materialize a conflict. A command that adds
something to an entry changes its version; a command that needs the entry empty has its version as a
precondition.

Entries share a few rows, chosen by a hash, so that there are never many. If two entries share a row, a
command may have to be decided twice. The rows are in a table that release 0.1.0 knows, under ids that
no scope has, because managers of all releases must apply every command the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias
from zlib import crc32

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core.store.objects import NAMES, Object

CONFLICTS: Final = "scope_secrets"
ConflictKeys: TypeAlias = Callable[[Any, Any], Iterable[tuple[str, ...]]]
"""A function that takes the old object (None if new) and the new one, and returns the keys it adds to."""
_UNIQUELY_NAMED: Final = frozenset(("network", "config", "secret", "node"))
"""Tables with the conflict key (TABLE, NAME). Service names are case-insensitive and have their own keys."""
_PREFIX: Final = "~"
_ROWS: Final = 4096


def row_of(*entry: str) -> str:
    """The id of the row that stands for an entry, such as ("service", "web")."""
    return f"{_PREFIX}{crc32('/'.join(entry).encode()) % _ROWS}"


def is_row(table: str, id_: str) -> bool:
    return table == CONFLICTS and id_.startswith(_PREFIX)


def changed_rows(
    changes: Mapping[tuple[str, str], store.Change],
    stored: Callable[[str, str], Object | None],
    conflict_keys: Mapping[str, ConflictKeys],
) -> set[str]:
    """Return the ids of the conflict rows whose versions the changes must raise.

    `changes` is keyed by table and id, `conflict_keys` by table. `stored` returns the current object.
    """
    rows: set[str] = set()
    for (table, id_), change in changes.items():
        if change.remove:
            continue
        if table in _UNIQUELY_NAMED:
            old, name = stored(table, id_), NAMES[table](getattr(change, table))
            if old is None or NAMES[table](old) != name:
                rows.add(row_of(table, name))
        if (keys_of := conflict_keys.get(table)) is not None:
            for key in keys_of(stored(table, id_), getattr(change, table)):
                rows.add(row_of(*key))
    return rows
