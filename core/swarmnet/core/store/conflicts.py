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
from typing import Final
from zlib import crc32

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.references import references
from swarmnet.core.store.objects import NAMES, Object

CONFLICTS: Final = "scope_secrets"
_CONFLICTING: Final = frozenset(("network", "config", "secret", "service", "task", "node", "scope_secrets"))
"""Tables whose objects are in entries."""
_PREFIX: Final = "~"
_ROWS: Final = 4096


def row_of(*entry: str) -> str:
    """The id of the row that stands for an entry, such as ("service", "web")."""
    return f"{_PREFIX}{crc32('/'.join(entry).encode()) % _ROWS}"


def is_row(table: str, id_: str) -> bool:
    return table == CONFLICTS and id_.startswith(_PREFIX)


def changed_rows(
    changes: Mapping[tuple[str, str], store.Change], stored: Callable[[str, str], Object | None]
) -> set[str]:
    """Ids of the rows of all entries that the changes add something to. `changes` are by table and id;
    `stored` returns the object that is there now."""
    rows: set[str] = set()
    for (table, id_), change in changes.items():
        if table in _CONFLICTING and not change.remove:
            for entry in _gained(table, stored(table, id_), getattr(change, table)):
                rows.add(row_of(*entry))
    return rows


def _gained(table: str, old: Object | None, new: Object) -> Iterable[tuple[str, ...]]:
    """The entries that the object is put into, which it was not in before.

    (TABLE, NAME)        a network, config, secret or node has that name
    ("uses", WHAT, ID)   a service refers to it (references.py)
    ("keys", NODE)       the node is given a task that is on a network, and with it maybe other keys
    ("clients",)         there is one more client (clients.py)
    """
    if isinstance(new, store.ScopeSecrets):
        return (("clients",),) if old is None and new.HasField("client") else ()
    if isinstance(new, types.Task):
        was_there = isinstance(old, types.Task) and is_on_node(old)
        return (("keys", new.node_id),) if not was_there and is_on_node(new) and new.spec.networks else ()
    if isinstance(new, types.Service):
        before = references(old) if isinstance(old, types.Service) else set()
        return [("uses", *each) for each in references(new) - before]
    name_of = NAMES[table]
    return () if old is not None and name_of(old) == name_of(new) else ((table, name_of(new)),)
