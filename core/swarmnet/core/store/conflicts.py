"""Preconditions on absence, such as "this name is free" or "no service uses this network".

Object versions detect concurrent changes only to objects that exist. A conflict key, such as ("network",
"web"), stands in where there may be none (a materialized conflict). A command that adds something to a key
raises the key's version, and a command that needs the key unchanged has that version as a precondition.

Keys are hashed to a fixed number of conflict rows. A collision only causes a retry. Commands and snapshots
encode the rows as ScopeSecrets with reserved ids, as they have since state format 1.
"""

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


def row_of(*conflict_key: str) -> str:
    """Return the id of the row whose version guards a key, such as ("network", "web"), against races."""
    return f"{_PREFIX}{crc32('/'.join(conflict_key).encode()) % _ROWS}"


def is_row(table: str, id_: str) -> bool:
    return table == CONFLICTS and id_.startswith(_PREFIX)


def changed_rows(
    changes: Mapping[tuple[str, str], store.Change],
    stored: Callable[[str, str], Object | None],
    conflict_keys: Mapping[str, ConflictKeys],
) -> set[str]:
    """Return the ids of the rows whose versions the changes must raise, so that racing transactions fail.

    A row guards conflict keys, such as a name being free. `changes` is keyed by table and id, `conflict_keys`
    by table. `stored` returns the current object.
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
