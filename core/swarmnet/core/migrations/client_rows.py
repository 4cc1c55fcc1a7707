"""API clients as stored before cluster version 0.3, and their migration to the client table.

In state format 1, a client is a ScopeSecrets row with the id "client/ID". The leader moves the rows with
ordinary Raft commands, so old log entries replay unchanged. A row is always in exactly one table.
"""

from typing import Final

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.core.store.state import Transaction

LEGACY_PREFIX: Final = "client/"
_BATCH_ROWS: Final = 250
_BATCH_BYTES: Final = MAX_COMMAND_BYTES // 4


def record_id(client_id: str) -> str:
    """Return an API client's row id: its own id, or "*" for the empty id, which the store reserves."""
    return client_id or "*"


def legacy_rows(transaction: Transaction) -> list[store.ScopeSecrets]:
    """Return the API clients that are still stored the old way, as ScopeSecrets rows, oldest first."""
    return [row for row in transaction.scan(store.ScopeSecrets) if row.meta.id.startswith(LEGACY_PREFIX)]


def remove_legacy_row(transaction: Transaction, client_id: str) -> None:
    """Remove an API client's ScopeSecrets row (the form used before cluster version 0.3), if it has one."""
    if (row := transaction.get(store.ScopeSecrets, LEGACY_PREFIX + client_id)) is not None:
        transaction.remove(store.ScopeSecrets(meta=row.meta))


def migrate_clients(transaction: Transaction) -> bool:
    """Move a batch of API clients from ScopeSecrets rows to the client table. Report whether any moved."""
    size = 0
    for row in legacy_rows(transaction)[:_BATCH_ROWS]:
        remove_legacy_row(transaction, row.client.id)
        transaction.put(store.ClientRecord(meta=types.Meta(id=record_id(row.client.id)), client=row.client))
        if (size := size + row.ByteSize()) >= _BATCH_BYTES:
            break
    return size > 0
