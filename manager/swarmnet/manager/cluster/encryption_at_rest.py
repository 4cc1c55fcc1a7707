"""What a manager's disk gives away: nothing without the unlock key, and nothing that has left the state.

The swarm's lock is in the replicated state: whether a manager needs an unlock key after a restart, and which
one. Each manager that sees a later generation of it than its key file has turns that file, seals its other
files under the new key, and says so. Any of it may be interrupted: what is still to be done shows in the
files and in the state.

What is taken out of the state becomes unreadable soon, and not too often. This, too, goes by what the state
and the disk say, not by events: a manager that was down, or got a snapshot, sees it as well.
"""

from __future__ import annotations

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
_LOOK_S: Final = 0.2
_CALL_S: Final = 10.0

SETTLING_S: Final = 20.0
"""What was left to forget before a start waits so long: it takes a snapshot, and the workers come first."""
PERIOD_S: Final = 60.0
"""A thousand scopes that retire an epoch each cost one new data key and one snapshot, not a thousand."""
HOLDERS: Final = tuple(
    cast("type[Object]", kind) for kind in TABLES if kind.DESCRIPTOR.file is store.DESCRIPTOR
)
"""Every kind of object that holds a secret: those of store.proto, which no API returns."""


class Sealed(Protocol):
    """Raft's files."""

    @property
    def data_key(self) -> DataKey:
        """The newest key. What left the state before this key was made is on its way to become unreadable."""

    def renew_data_key(self) -> None: ...


class RaftFiles(Sealed, Protocol):
    """Raft's part of the state directory."""

    async def seal_under(self, kek: SecretBytes) -> None: ...


class Renewing(Protocol):
    """Keeps this manager's certificate and private key."""

    async def replace_key(self) -> None:
        """SwarmnetError when the key cannot be replaced now: it is done later."""


class AutolockReconciler:
    """`report` tells the swarm which generation this disk follows."""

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
        """Follows the swarm's lock. Never returns. What fails now is logged, and tried again."""
        with self._store.subscribe(types.Cluster, types.Node) as changes:
            while True:
                try:
                    await self._follow()
                except SwarmnetError as error:
                    log.warning("the lock is not followed yet", error=error.message)
                    await asyncio.sleep(_RETRY_S)
                    continue
                await changes.next()

    async def _follow(self) -> None:
        if (cluster := self._store.state.cluster()) is None:
            return
        lock = self._files.lock
        if lock.generation < cluster.lock_generation:
            await asyncio.to_thread(lock.add_key, cluster.lock_generation, self._unlock_key(cluster))
            log.info("lock turned", generation=cluster.lock_generation, autolock=cluster.autolock)
        old = len(lock.keks()) > 1
        if old:
            await self._raft.seal_under(lock.keks()[-1])
            await asyncio.to_thread(self._files.reseal)
        await self._say(cluster.lock_generation)
        if old:
            await self._replace_secrets()
            await asyncio.to_thread(lock.forget_old)

    def _unlock_key(self, cluster: types.Cluster) -> SecretBytes | None:
        if not cluster.autolock:
            return None
        secrets = self._store.state.get(store.ClusterSecrets, cluster.meta.id)
        assert secrets is not None, "a cluster without its secrets"
        return SecretBytes(secrets.unlock_key)

    async def _say(self, generation: int) -> None:
        me = self._store.state.get(types.Node, self._node_id)
        if me is not None and me.role == types.ROLE_MANAGER and me.lock_generation < generation:
            await self._report(generation)

    async def _replace_secrets(self) -> None:
        """Replaces the data key and the private key: what a copy of the files from before the turn gives away
        is of no use for later ones."""
        before = self._raft.data_key.number
        while self._raft.data_key.number == before:
            self._raft.renew_data_key()
            await asyncio.sleep(_LOOK_S)
        try:
            await self._identity.replace_key()
        except SwarmnetError as error:
            log.warning("private key not replaced", error=error.message)


async def report_lock(credentials: Callable[[], Identity], address: str, generation: int) -> None:
    """Tells the leader, through this manager's own port at `address`."""
    request = control_pb2.ReportLockRequest(generation=generation)
    async with node_channel(credentials(), address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        await await_response(stub.ReportLock(request, timeout=_CALL_S), address)


async def erase_removed_secrets(
    store: Store, files: Sealed, wait: Callable[[float], Awaitable[None]] = asyncio.sleep
) -> None:
    """Renews the data key after secrets have left the state. Never returns. No subscription is open while
    there is something to forget: changes would pile up, with secrets."""
    if store.state.erased_index > files.data_key.made_at:
        await wait(SETTLING_S)
    while True:
        with store.subscribe(*HOLDERS) as changes:
            while store.state.erased_index <= files.data_key.made_at:
                await changes.next()
        log.info("data key renewed", erased_index=store.state.erased_index)
        files.renew_data_key()
        await wait(PERIOD_S)
