"""Keeps a manager's disk unreadable without the unlock key, and erases secrets that left the state.

The autolock setting and the unlock key are in the replicated state. When a manager sees a newer lock
generation than its key file has, it rewrites that file, re-encrypts its other files, and reports the
generation. Any step may be interrupted, because the files and the state show what remains to be done.

Removed secrets are erased by replacing Raft's data key, at a limited rate. That too is driven by the state
and the disk, not by events, so it also works on a manager that was down or received a snapshot.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, cast

import structlog

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import TABLES, Object
from swarmnet.host.node.channel import await_response, node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.raft.storage.seal import DataKey
from swarmnet.manager.store import Store

log = structlog.get_logger()
_RETRY_S: Final = 1.0
_POLL_S: Final = 0.2
_CALL_S: Final = 10.0

SETTLING_S: Final = 20.0
"""The delay of a pending erasure after a start. It takes a snapshot, and reconnecting workers come first."""
PERIOD_S: Final = 60.0
"""The minimum interval between erasures, so that a thousand retired epochs cost one data key and snapshot."""
_KINDS_WITH_SECRETS: Final = tuple(
    cast("type[Object]", kind) for kind in TABLES if kind.DESCRIPTOR.file is store.DESCRIPTOR
)
"""The kinds of objects that may hold secrets: those defined in store.proto."""


class Sealed(Protocol):
    """Raft's encrypted files, whose data key can be replaced."""

    @property
    def data_key(self) -> DataKey:
        """The newest Raft data key. Secrets removed before it was created are erased, or being erased."""

    def renew_data_key(self) -> None: ...


class RaftFiles(Sealed, Protocol):
    """Raft's encrypted files, whose data key and key-encryption key can both be replaced."""

    async def seal_under(self, kek: SecretBytes) -> None: ...


class Renewing(Protocol):
    """The component that renews this manager's certificate and can replace its private key."""

    async def replace_key(self) -> None:
        """Replace the private key. If that fails, raise SwarmnetError and retry in the background."""


class AutolockReconciler:
    """Re-encrypts this manager's files when the swarm's unlock key or autolock setting changes.

    `report` sends the leader the lock generation that the files now reflect.
    """

    def __init__(
        self,
        node_id: str,
        state: Store,
        files: ManagerFiles,
        raft: RaftFiles,
        *,
        identity: Renewing,
        report: Callable[[int], Awaitable[None]],
    ) -> None:
        self._node_id = node_id
        self._store = state
        self._files = files
        self._raft = raft
        self._identity = identity
        self._report = report

    async def run(self) -> None:
        """Apply each change of the autolock setting or unlock key, retrying failures. Never returns."""
        with self._store.subscribe(types.Cluster, types.Node) as changes:
            while True:
                try:
                    await self._reconcile()
                except SwarmnetError as error:
                    log.warning("failed to apply the autolock setting", error=error.message)
                    await asyncio.sleep(_RETRY_S)
                    continue
                await changes.next()

    async def _reconcile(self) -> None:
        if (cluster := self._store.state.cluster()) is None:
            return
        lock = self._files.lock
        if lock.generation < cluster.lock_generation:
            await asyncio.to_thread(lock.add_key, cluster.lock_generation, self._unlock_key(cluster))
            log.info("key file re-encrypted", generation=cluster.lock_generation, autolock=cluster.autolock)
        has_old_keys = len(lock.keks()) > 1
        if has_old_keys:
            await self._raft.seal_under(lock.keks()[-1])
            await asyncio.to_thread(self._files.reseal)
        await self._report_generation(cluster.lock_generation)
        if has_old_keys:
            await self._replace_secrets()
            await asyncio.to_thread(lock.forget_old)

    def _unlock_key(self, cluster: types.Cluster) -> SecretBytes | None:
        if not cluster.autolock:
            return None
        secrets = self._store.state.get(store.ClusterSecrets, cluster.meta.id)
        assert secrets is not None, "a cluster without its secrets"
        return SecretBytes(secrets.unlock_key)

    async def _report_generation(self, generation: int) -> None:
        me = self._store.state.get(types.Node, self._node_id)
        if me is not None and me.role == types.ROLE_MANAGER and me.lock_generation < generation:
            await self._report(generation)

    async def _replace_secrets(self) -> None:
        """Replace the data key and the private key, so that an older copy of the files cannot decrypt newer
        data.
        """
        before = self._raft.data_key.number
        while self._raft.data_key.number == before:
            self._raft.renew_data_key()
            await asyncio.sleep(_POLL_S)
        try:
            await self._identity.replace_key()
        except SwarmnetError as error:
            log.warning("failed to replace the private key", error=error.message)


async def report_lock(credentials: Callable[[], Identity], address: str, generation: int) -> None:
    """Report the autolock generation that this manager's files use, via its own listener at `address`."""
    request = control_pb2.ReportLockRequest(generation=generation)
    async with node_channel(credentials(), address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        await await_response(stub.ReportLock(request, timeout=_CALL_S), address)


async def erase_removed_secrets(
    store: Store, files: Sealed, wait: Callable[[float], Awaitable[None]] = asyncio.sleep
) -> None:
    """Replace Raft's data key whenever secrets have been removed from the state. Never returns.

    No subscription stays open during the waits, because its queued changes would keep secrets in memory.
    """
    if store.state.erased_index > files.data_key.made_at:
        await wait(SETTLING_S)
    while True:
        with store.subscribe(*_KINDS_WITH_SECRETS) as changes:
            while store.state.erased_index <= files.data_key.made_at:
                await changes.next()
        log.info("data key renewed", erased_index=store.state.erased_index)
        files.renew_data_key()
        await wait(PERIOD_S)
