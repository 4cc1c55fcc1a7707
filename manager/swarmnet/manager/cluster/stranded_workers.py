"""Workers that cannot know where the managers are: none is at an address that was ever told to them.

It takes somebody who says it on their hosts, so they are not given up like others that are silent. Liveness
marks them (Node.stranded) until they come back, or their time is over.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import RECONNECT_LIMIT_S
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds

log = structlog.get_logger()

STRANDED_MESSAGE: Final = "never told where managers are: `swarmnet swarm reconnect` there"
"""Why such a worker is away. How long it has is a setting, which `swarmnet status` reads."""


def reconnect_limit_s(cluster: types.Cluster | None) -> float:
    """How long stranded workers have to come back."""
    return (seconds(cluster.reconnect_limit) if cluster is not None else 0) or RECONNECT_LIMIT_S


def strand_workers(transaction: Transaction, known: Collection[str], present: Collection[str]) -> None:
    """Give workers time if managers are `present` at none of the addresses that were `known`: those that the
    state had."""
    cluster = transaction.cluster()
    if not known or cluster.stranded or not set(known).isdisjoint(present):
        return
    log.warning(
        "workers were never told where managers are: `swarmnet swarm reconnect` on their hosts does that",
        given_up_after_s=reconnect_limit_s(cluster),
    )
    changed = transaction.edit(cluster)
    changed.stranded = True
    transaction.put(changed)
