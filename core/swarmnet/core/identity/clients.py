"""The clients of a swarm: operators and programs that have a certificate of it.

Release 0.1.0 kept no list, so its clients are added when they call, for as long as listed_keys.py accepts
their certificates. A removed client stays in the list, marked as removed, as long as a certificate of it
could be valid. A restore removes all clients, also those that are not in the list: the state may be older
than a removal.
"""

from __future__ import annotations

from typing import Final, Protocol, TypeAlias, TypeVar

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.compat.legacy_clients import (
    LEGACY_PREFIX,
    legacy_rows,
    put_legacy_row,
    record_id,
    remove_legacy_row,
)
from swarmnet.core.errors import AlreadyExists, ResourceExhausted
from swarmnet.core.ids import check_name
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S, CLOCK_SKEW_S, MAX_CLIENTS
from swarmnet.core.store.objects import Object
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds, stamp

M = TypeVar("M", bound=Object)
Row: TypeAlias = store.ClientRecord | store.ScopeSecrets
CLIENT_KINDS: Final = (store.ClientRecord, store.ScopeSecrets)
"""The kinds of objects that may hold a client."""
CLIENT_ADDED: Final = "clients"
"""The conflict key that each new client changes."""
_UNKNOWN: Final = ""
"""The id of the entry that stands for all clients that are not in the list."""


class Reader(Protocol):
    """A State or a Transaction."""

    def peek(self, kind: type[M], id_: str) -> M | None: ...


def known_client(reader: Reader, id_: str) -> types.Client | None:
    """The client's entry in the list, also if it was removed; None if it has none."""
    found = reader.peek(store.ClientRecord, record_id(id_)) or reader.peek(
        store.ScopeSecrets, LEGACY_PREFIX + id_
    )
    return found.client if found is not None else None


def is_client_accepted(reader: Reader, id_: str) -> bool:
    """Whether to accept a certificate of the swarm that names this client."""
    found = known_client(reader, id_) or known_client(reader, _UNKNOWN)
    return found is None or not found.removed


def clients(transaction: Transaction, now: float) -> list[types.Client]:
    """The clients that may have a valid certificate, removed ones included."""
    return [row.client for row in _rows(transaction) if seconds(row.client.expires_at) > now]


def _rows(transaction: Transaction) -> list[Row]:
    """Return the rows of all clients from both tables, without the entry for unlisted clients."""
    rows: list[Row] = [*transaction.scan(store.ClientRecord), *legacy_rows(transaction)]
    return [row for row in rows if row.client.id != _UNKNOWN]


def put_client(transaction: Transaction, client: types.Client) -> None:
    """Add or replace a client. Its previous row becomes a precondition."""
    if not is_enabled(transaction, Feature.CLIENT_TABLE):
        put_legacy_row(transaction, client)
        return
    remove_legacy_row(transaction, client.id)
    record = transaction.get(store.ClientRecord, record_id(client.id))
    meta = record.meta if record is not None else types.Meta(id=record_id(client.id))
    transaction.put(store.ClientRecord(meta=meta, client=client))


def add_client(transaction: Transaction, client: types.Client, now: float, *, limited: bool = True) -> None:
    """Adds a new client under its name, or under a free name if it has none. AlreadyExists for a name in use.
    ResourceExhausted if there are too many and the client is `limited`, as all are that have no certificate
    yet.

    Clients whose certificates have all expired are removed from the list here.
    """
    for row in _rows(transaction):
        if seconds(row.client.expires_at) + CLOCK_SKEW_S <= now:
            transaction.remove(row)
    there = clients(transaction, now)
    if limited and len(there) >= MAX_CLIENTS:
        raise ResourceExhausted(
            f"there are {MAX_CLIENTS} clients, those among them that were removed less than 90 days ago",
            hint="Use a certificate for longer than one call: `swarmnet swarm credentials ls` lists them.",
        )
    taken = {each.name for each in there}
    transaction.require_unchanged(CLIENT_ADDED)
    if client.name:
        check_name(client.name, "client")
        if client.name in {each.name for each in there if not each.removed}:
            raise AlreadyExists(
                f"client with name {client.name} already exists",
                hint=f"Take another name, or `swarmnet swarm credentials rm {client.name}` first.",
            )
    else:
        client.name = next(name for n in range(1, len(taken) + 2) if (name := f"client-{n}") not in taken)
    put_client(transaction, client)


def legacy_client(id_: str, now: float, *, read_only: bool = False) -> types.Client:
    """The entry for a client that 0.1.0 created. Its certificate was issued before now."""
    return types.Client(
        id=id_, read_only=read_only, created_at=stamp(now), expires_at=stamp(now + CERTIFICATE_LIFETIME_S)
    )


def remove_all_clients(transaction: Transaction) -> None:
    """Removes all clients, also those that are not in the list."""
    for row in _rows(transaction):
        if not row.client.removed:
            put_client(transaction, _removed(row.client))
    if known_client(transaction, _UNKNOWN) is None:
        put_client(transaction, types.Client(id=_UNKNOWN, removed=True))


def remove_client(transaction: Transaction, client: types.Client) -> None:
    put_client(transaction, _removed(client))


def _removed(client: types.Client) -> types.Client:
    gone = types.Client()
    gone.CopyFrom(client)
    gone.removed = True
    return gone


def client_conflict_keys(old: Row | None, new: Row) -> list[tuple[str, ...]]:
    """Return CLIENT_ADDED if the write adds a client."""
    return [(CLIENT_ADDED,)] if old is None and new.HasField("client") else []
