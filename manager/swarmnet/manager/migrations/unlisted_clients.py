"""Clients whose certificates predate the list of keys. Each is listed on its first call."""

import structlog

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.identity.clients import (
    add_client,
    is_client_accepted,
    known_client,
    legacy_client,
    put_client,
)
from swarmnet.core.identity.listed_keys import add_client_key, is_listed
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.store import Store

log = structlog.get_logger()


async def list_older_client(store: Store, caller: Caller) -> None:
    """Add a client to the certificate allowlist if state format 1 left it unlisted. Leader only."""
    if not caller.is_client or not caller.node_id or not _lacks_entry(store.state, caller):
        return

    def decide(transaction: Transaction) -> None:
        if not is_client_accepted(transaction, caller.node_id) or not _lacks_entry(transaction, caller):
            return
        now = seconds(store.now())
        known = known_client(transaction, caller.node_id)
        client = legacy_client(caller.node_id, now, read_only=caller.role is CallerRole.READER)
        if known is not None:
            client.CopyFrom(known)
        if caller.credential is not None:
            add_client_key(client, caller.credential)
        if known is None:
            add_client(transaction, client, now, limited=False)
        else:
            put_client(transaction, client)

    try:
        await store.transact(decide)
    except SwarmnetError as error:  # a full disk must not keep operators out; the next call tries again
        log.warning("failed to list a client", client=caller.node_id, error=error.message)


def _lacks_entry(view: State | Transaction, caller: Caller) -> bool:
    client = known_client(view, caller.node_id)
    if client is None:
        return True
    return not is_listed(client.listed_keys, caller.credential)
