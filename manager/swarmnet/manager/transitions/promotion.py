"""The manager's side of a promotion: join Raft with the identity of this host's worker.

The worker keeps its role until this manager is a Raft member, so either side can restart the process.
"""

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
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.init_and_join import admission, start_as_member

log = structlog.get_logger()
_RETRY_S: Final = 0.5
_PERMANENT_ERRORS: Final = (PermissionDenied, Unauthenticated, NotFound)
"""The errors with which the leader permanently refuses a node as a manager."""


async def become_manager(
    settings: Settings,
    files: ManagerFiles,
    credentials: Identity,
    managers: Sequence[str],
    report_error: Callable[[str], None],
) -> ActiveManager:
    """Start as a manager and join Raft, retrying until that succeeds or the leader permanently refuses.

    `report_error` is called with each temporary failure.
    """
    while True:
        try:
            return await _resume_or_join(settings, files, credentials, managers)
        except _PERMANENT_ERRORS:
            raise
        except SwarmnetError as error:
            report_error(error.message)
            log.warning(
                "failed to join as a manager; retrying", node=credentials.node_id, error=error.message
            )
        await asyncio.sleep(_RETRY_S)


async def _resume_or_join(
    settings: Settings, files: ManagerFiles, credentials: Identity, managers: Sequence[str]
) -> ActiveManager:
    """Resume from the Raft log if there is one. Without a log this manager has never voted, and joins."""
    active = ActiveManager(settings, files, credentials)
    if directory.has_log(settings.raft_dir):
        await start_as_member(settings, active, None)
        return active
    shutil.rmtree(settings.raft_dir, ignore_errors=True)
    enrolment = Enrolment(credentials, tuple(managers))
    await start_as_member(settings, active, lambda: admission(settings, enrolment))
    return active
