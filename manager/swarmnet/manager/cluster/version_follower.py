"""Applies the cluster version on one manager: to its Raft connections and to its state directory."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import state_format
from swarmnet.core.compat.version import cluster_version
from swarmnet.host.daemon.directories import set_format
from swarmnet.manager.raft.transport.wire import Wire
from swarmnet.manager.store import Store

log = structlog.get_logger()
_RETRY_S: Final = 10.0


async def follow_version(store: Store, wire: Wire, state_dir: Path) -> None:
    """Keep older managers out of Raft, and older releases out of the state directory. Never returns."""
    with store.subscribe(types.Cluster) as changes:
        while True:
            wire.min_version = version = cluster_version(store.state)
            try:
                if state_format(version) > 1:
                    # Not on a thread: the write must not outlive this task and follow `swarm leave`.
                    set_format(state_dir, state_format(version))
            except OSError as error:  # a manager with a full disk keeps running
                log.warning("failed to record the state format", error=str(error))
                await changes.within(_RETRY_S)
            else:
                await changes.next()
