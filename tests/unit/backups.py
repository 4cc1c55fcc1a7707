"""A swarm's snapshot, and a restore of it that stops short of starting the manager."""

from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from unittest.mock import patch

from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import Backup
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.scheduler import Scheduler
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions import recovery


@cache
def snapshot_with(secret: bytes) -> bytes:
    """Return the state of an autolocked swarm with a network, placed tasks, a volume and a secret."""
    state, authority = new_state(), Authority.create("cluster", datetime.now(UTC))
    volume = types.Mount(type=types.MOUNT_TYPE_VOLUME, source="data", target="/data")
    local.fill(
        state,
        types.Node(meta=types.Meta(id="node-m1"), role=types.ROLE_MANAGER, hostname="m1", index=1),
        local.node("w1", 2),
        local.network("front"),
        local.service("web", 2, ["net-front"], mounts=[volume], env=[b"PASSWORD=" + secret]),
        store.SecretData(meta=types.Meta(id="secret"), data=secret),
        version=CURRENT,
    )
    cluster = types.Cluster(root_certificate_pem=authority.root_pem, autolock=True, lock_generation=1)
    keys = store.ClusterSecrets(root_key_pem=authority.key_pem.reveal(), unlock_key=secret.ljust(32))
    local.edit(state, types.Cluster, "cluster", lambda each: each.MergeFrom(cluster))
    local.edit(state, store.ClusterSecrets, "cluster", lambda each: each.MergeFrom(keys))
    local.settle(state, trusting_orchestrator().plan, Allocator().plan, Scheduler().plan)
    return state.freeze()()


class _IdleManager:
    def __init__(self, _settings: Settings, _files: ManagerFiles, credentials: object) -> None:
        self.credentials = credentials

    async def start(self, *_: object) -> None:
        return

    wait_until_leading = stop = start


async def restore(backup: Backup, state_dir: Path, *, keep_workers: bool = False) -> State:
    """Restore a backup into `state_dir`, and return the state that a manager would load from there."""
    settings = Settings(state_dir, state_dir, *["127.0.0.1:1"] * 4)
    written = state_dir / "snapshot"  # a real Raft directory preallocates its journal, which is slow
    with (
        patch.object(recovery, "ActiveManager", _IdleManager),
        patch.object(recovery.directory, "create_from", lambda *given: written.write_bytes(given[3])),
    ):
        await recovery.restore_swarm(settings, ManagerFiles(state_dir), backup, keep_workers=keep_workers)
    state = new_state()
    state.restore(written.read_bytes())
    return state
