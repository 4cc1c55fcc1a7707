"""What must not be twice: a manager of one state directory, and where a host has its networks from."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.kvstore.exclusion import store_in_use
from swarmnet.host.daemon.other_daemon import query_daemon


async def check_no_cluster_store(worker: Path) -> None:
    """FailedPrecondition, in docker's words, if this host's worker has one. `worker` is its socket."""
    info = await query_daemon(worker)
    if info is not None and info.cluster_store:
        raise store_in_use()


def lock_state_dir(state_dir: Path) -> int:
    """Takes a lock that is held as long as the process lives: one manager per state directory."""
    descriptor = os.open(state_dir / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        raise FailedPrecondition(
            f"another swarmnet-manager uses the state directory {state_dir}",
            hint="Stop it first, or give this one a --state-dir of its own.",
        ) from error
    return descriptor
