"""Handling of stranded workers, for which every known manager address is out of date.

An operator has to run `swarmnet swarm reconnect` on their hosts, so they get longer than other silent workers
before their tasks are replaced. The liveness loop sets Node.stranded until they return or time out.
"""

from collections.abc import Collection
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import RECONNECT_LIMIT_S
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds

log = structlog.get_logger()

STRANDED_MESSAGE: Final = "never told where managers are: `swarmnet swarm reconnect` there"
"""The status message of a stranded worker."""


def reconnect_limit_s(cluster: types.Cluster | None) -> float:
    """Return the seconds that workers get to reconnect after all managers have changed their addresses."""
    return (seconds(cluster.reconnect_limit) if cluster is not None else 0) or RECONNECT_LIMIT_S


def strand_workers(transaction: Transaction, known: Collection[str], present: Collection[str]) -> None:
    """Set `Cluster.stranded` if workers cannot find a manager: no `known` address is among the `present`."""
    cluster = transaction.cluster()
    if not known or cluster.stranded or not set(known).isdisjoint(present):
        return
    log.warning(
        "workers know no current manager address; run `swarmnet swarm reconnect` on their hosts",
        given_up_after_s=reconnect_limit_s(cluster),
    )
    changed = transaction.edit(cluster)
    changed.stranded = True
    transaction.put(changed)
