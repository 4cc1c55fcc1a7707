"""The manager's part when its host's worker is promoted: take over the identity, and bring it into Raft.

Until Raft has this manager as a member the worker stays what it was, and either side can begin again.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from swarmnet.core.errors import NotFound, PermissionDenied, SwarmnetError, Unauthenticated
from swarmnet.host.node.enrol import Enrolment
from swarmnet.host.node.identity import Identity
from swarmnet.manager.active import ActiveManager
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.cluster.init_and_join import join_raft
from swarmnet.manager.raft.member import Joined
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.settings import Settings

log = structlog.get_logger()
_RETRY_S: Final = 0.5
_FOR_GOOD: Final = (PermissionDenied, Unauthenticated, NotFound)
"""How the leader refuses a node that is not to be a manager (any more)."""


async def become_manager(
    settings: Settings,
    files: ManagerFiles,
    credentials: Identity,
    managers: Sequence[str],
    say: Callable[[str], None],
) -> ActiveManager:
    """Take part in the swarm, however often it takes. Raises only when the leader refuses this node for good.

    `say` is told what is in the way.
    """
    while True:
        try:
            return await _take_part(settings, files, credentials, managers)
        except _FOR_GOOD:
            raise
        except SwarmnetError as error:
            say(error.message)
            log.warning("not a manager yet", node=credentials.node_id, error=error.message)
        await asyncio.sleep(_RETRY_S)


async def _take_part(
    settings: Settings, files: ManagerFiles, credentials: Identity, managers: Sequence[str]
) -> ActiveManager:
    """A manager with a log was a member when the log ended, and goes on. One without a log has promised
    nothing yet, and joins."""
    active = ActiveManager(settings, files, credentials)
    if directory.has_log(settings.raft_dir):
        await active.start()
        return active
    shutil.rmtree(settings.raft_dir, ignore_errors=True)
    me = settings.member(active.node_id)

    async def ask() -> Joined:
        return await join_raft(Enrolment(credentials, tuple(managers)), me)

    await active.start(join=ask)
    return active
