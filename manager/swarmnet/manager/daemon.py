"""The swarmnet-manager daemon: its state outside and inside a swarm, and the transitions between them."""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections.abc import Coroutine, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import grpc.aio
import structlog

from swarmnet.api.v1 import local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import unseal
from swarmnet.core.compat import wording
from swarmnet.core.compat.version import CURRENT, cluster_version, describe_node, nodes_below
from swarmnet.core.errors import (
    BadUnlockKey,
    Cause,
    FailedPrecondition,
    InvalidArgument,
    NotAManager,
    SwarmLocked,
    SwarmnetError,
    Unauthenticated,
)
from swarmnet.core.identity.certificates import has_valid_root, validity_problem
from swarmnet.core.identity.tokens import parse_token
from swarmnet.core.network.kvstore.exclusion import store_in_use
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.aio.ticks import until_tick_s
from swarmnet.host.daemon.metrics import MetricsServer
from swarmnet.host.daemon.other_daemon import query_daemon
from swarmnet.host.node.enrol import identity_from_take_over
from swarmnet.host.node.identity import MANAGER, Identity, SigningRequest, make_request
from swarmnet.manager.active import ActiveManager
from swarmnet.manager.ca.authority import Subject
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.tokens import token_of
from swarmnet.manager.cluster.address_change import for_joining, remember
from swarmnet.manager.cluster.cluster_creation import parse_cluster_options
from swarmnet.manager.cluster.demotion import hand_over, wait_for_demotion
from swarmnet.manager.cluster.departure import check_may_leave, depart
from swarmnet.manager.cluster.init_and_join import FIRST_LEAD_S, init_swarm, join_swarm
from swarmnet.manager.cluster.own_identity import own_identity, stored_identity, temporary_identity
from swarmnet.manager.cluster.promotion import become_manager
from swarmnet.manager.cluster.recovery import (
    check_majority_lost,
    force_new_cluster,
    restore_swarm,
    unconfirmed_workers,
    unencrypted_networks,
)
from swarmnet.manager.cluster.role_change import RoleChange, RoleChangeFile
from swarmnet.manager.metrics import Reading
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.server.forward import Swarm
from swarmnet.manager.server.identity import CallerRole
from swarmnet.manager.server.local import LocalService
from swarmnet.manager.server.locked_listener import LockedListener
from swarmnet.manager.server.pipeline import Pipelines
from swarmnet.manager.server.rate_limit import Attempts
from swarmnet.manager.server.server import STOP_GRACE_S, make_socket_server
from swarmnet.manager.settings import Settings

log = structlog.get_logger()

_CLOCK_CHECK_S: Final = 2.0
_REISSUE_RETRY_S: Final = 30.0


class Daemon:
    """The manager process. Operations such as init, join and leave run one at a time, and each is atomic."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._files = ManagerFiles(settings.state_dir)
        self._change = RoleChangeFile(settings.state_dir)
        self._active: ActiveManager | None = None
        self._credentials: Identity | None = None
        """The node's identity during a promotion or demotion, while no ActiveManager runs."""
        self._signing_request: SigningRequest | None = None
        self._background: asyncio.Task[None] | None = None
        self._clock_watch: asyncio.Task[None] | None = None
        self._reissuing = asyncio.Lock()
        self._state = "inactive"
        self._error = ""
        self._unusable: FailedPrecondition | None = None
        self._attempts = Attempts()
        self._locked_listener = LockedListener(settings.raft_listener)
        self._changing = asyncio.Lock()
        self._pipelines = Pipelines()
        self._socket: grpc.aio.Server | None = None
        self._lock = lock_state_dir(settings.state_dir)
        self._metrics = MetricsServer(self._reading, settings.state_dir)
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Rejoin the swarm recorded in the state directory, if any, and then serve the unix socket."""
        if self._settings.metrics:
            self._metrics.start(self._settings.metrics)
        await asyncio.to_thread(self._files.clean_up_after_crash)
        if self._files.lock.needs_unlock_key:
            self._state = "locked"
            await self._locked_listener.open()
        else:
            await self._resume()
        self._socket = await make_socket_server(self._settings.socket, self._swarm, self._pipelines)
        local_pb2_grpc.add_LocalServicer_to_server(LocalService(self), self._socket)
        await self._socket.start()
        self._clock_watch = asyncio.create_task(self._keep_certificate_valid())
        self._clock_watch.add_done_callback(self._propagate_failure)
        log.info("manager started", state=self._state, socket=str(self._settings.socket))

    async def _resume(self) -> None:
        """Rejoin the swarm recorded in the unlocked state directory.

        If the directory is unusable, enter the error state and leave it untouched for the operator.
        """
        self._state, self._unusable = "inactive", None
        try:
            credentials = await asyncio.to_thread(
                own_identity, self._settings, self._files, datetime.now(UTC)
            )
        except FailedPrecondition as error:
            self._state, self._error, self._unusable = "error", str(error), error
            log.error("the state directory cannot be used", error=error.message, hint=error.hint)  # noqa: TRY400
            return
        if credentials is None:
            return
        if (change := self._change.load()) is not None:
            self._continue_role_change(change, credentials)
        else:
            active = ActiveManager(self._settings, self._files, credentials)
            if credentials != await asyncio.to_thread(stored_identity, self._files):
                active.adopt(credentials, temporary=True)
            await active.start()
            self._enter(active)

    async def _keep_certificate_valid(self) -> None:
        """Replace the certificate whenever it is not valid, as after the clock was set. Never returns."""
        while True:
            await asyncio.sleep(until_tick_s(_CLOCK_CHECK_S))
            if self._needs_certificate():
                async with self._changing, self._reissuing:
                    if self._active is not None and self._needs_certificate():
                        await self._replace_certificate(self._active)
                if self._needs_certificate():
                    await asyncio.sleep(_REISSUE_RETRY_S)

    def _needs_certificate(self) -> bool:
        if self._active is None:
            return False
        identity, now = self._active.credentials, datetime.now(UTC)
        return not identity.is_valid(now) and has_valid_root(identity.root_pem, now)

    async def _replace_certificate(self, active: ActiveManager) -> None:
        stored, now = await asyncio.to_thread(stored_identity, self._files), datetime.now(UTC)
        if stored is not None and stored.is_valid(now):
            active.adopt(stored, temporary=False)
        elif active.peers.leader_id() and active.store.state.cluster() is not None:
            active.adopt(temporary_identity(active.store.state, active.credentials, now), temporary=True)
        else:  # Raft applies its journal only under a leader, so the root key must be read from the disk
            self._active = None
            await self._end_background()
            await active.stop()
            await self._resume()

    @property
    def settings(self) -> Settings:
        """The settings, with the host's current address."""
        return self._settings

    def move(self, settings: Settings) -> None:
        """Advertise this host's new address."""
        self._settings = settings
        if self._active is not None:
            self._active.move(settings)
            remember(settings)

    async def stop(self) -> None:
        if self._clock_watch is not None:
            async with self._reissuing:
                await cancel_and_wait(self._clock_watch)
        if self._socket is not None:
            await self._pipelines.end(STOP_GRACE_S)
            await self._socket.stop(STOP_GRACE_S)
            self._settings.socket.unlink(missing_ok=True)
        await self._end_background()
        if self._active is not None:
            await self._active.stop()
        await self._metrics.stop()
        await self._locked_listener.close()
        os.close(self._lock)
        log.info("manager stopped")

    async def _reading(self) -> Reading:
        if self._active is None:
            return Reading(locked=self._state == "locked")
        return await self._active.reading()

    def _swarm(self) -> Swarm:
        self._check_usable()
        if self._active is None:
            raise NotAManager(
                "This node is not a swarm manager.",
                hint="Use `swarmnet swarm init` or `swarmnet swarm join` to connect this node to a swarm "
                "and try again.",
            )
        return self._active

    def _enter(self, active: ActiveManager) -> None:
        remember(self._settings)
        active.failed.add_done_callback(self._propagate_failure)
        self._active, self._state, self._error = active, "active", ""
        self._run(self._step_down(active))
        log.info("joined the swarm", node=active.node_id, cluster=active.cluster_id)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        self._background = asyncio.create_task(work)
        self._background.add_done_callback(self._propagate_failure)

    async def _end_background(self) -> None:
        if self._background is not None:
            await cancel_and_wait(self._background)
            self._background = None

    def _propagate_failure(self, failed: asyncio.Future[None]) -> None:
        if not failed.cancelled() and (error := failed.exception()) and not self.failed.done():
            self.failed.set_exception(error)

    # local.Operations

    def info(self) -> local_pb2.LocalInfo:
        info = local_pb2.LocalInfo(state=self._state, error=self._error, advertised=self._settings.advertise)
        info.local_address = self._settings.local_address
        if (identity_info := self._credentials or self._locked_subject()) is not None:
            info.node_id, info.cluster_id = identity_info.node_id, identity_info.cluster_id
        if self._active is not None:
            info.node_id, info.cluster_id = self._active.node_id, self._active.cluster_id
            info.manager_id = self._active.peers.leader_id()
            refusal = "" if info.manager_id else self._error
            info.error = self._active.blocked_reason() or _clock_error(self._active.credentials) or refusal
            info.managers.extend(each.address for each in self._active.peers.members().values())
            info.refused.update(self._active.refused)
            state = self._active.store.state
            info.cluster_version = cluster_version(state)
            if 0 < info.cluster_version < CURRENT:
                info.version_held_by.extend(map(describe_node, nodes_below(state.all(types.Node), CURRENT)))
        return info

    def _locked_subject(self) -> Subject | None:
        return self._files.subject() if self._state == "locked" else None

    async def unlock(self, unlock_key: SecretBytes) -> None:
        async with self._changing:
            if self._state != "locked":
                raise FailedPrecondition(
                    wording.NOT_LOCKED, hint="Run `swarmnet info` to see this node's state."
                ).with_details(cause=Cause.NOT_LOCKED)
            self._attempts.check()
            try:
                await asyncio.to_thread(self._files.lock.unlock, unlock_key)
            except BadUnlockKey:
                self._attempts.failed()
                raise
            await self._locked_listener.close()
            try:
                await self._resume()
            except BaseException:
                self._files.lock.close()
                await self._locked_listener.open()
                raise
            log.info("unlocked")

    def _check_usable(self) -> None:
        if self._state == "locked":
            raise SwarmLocked
        if self._unusable is not None:
            raise self._unusable

    async def init(self, request: local_pb2.InitRequest) -> local_pb2.InitResponse:
        async with self._changing:
            self._check_usable()
            if request.force_new_cluster:
                return await self._force_new_cluster(request)
            await self._check_can_join()
            options = parse_cluster_options(request)
            self._settings = await for_joining(self._settings, ())
            active = await init_swarm(self._settings, self._files, options)
            self._enter(active)
            return self._init_response(active)

    def _init_response(self, active: ActiveManager) -> local_pb2.InitResponse:
        transaction = Transaction(active.store.state)
        token = token_of(types.ROLE_WORKER, transaction.cluster(), secrets_of(transaction))
        return local_pb2.InitResponse(
            node_id=active.node_id,
            cluster_id=active.cluster_id,
            worker_token=token.text(),
            address=self._settings.bootstrap_address,
        )

    async def _force_new_cluster(self, request: local_pb2.InitRequest) -> local_pb2.InitResponse:
        """Make this manager the only one (`--force-new-cluster`). On failure, restart it unchanged."""
        if (active := self._active) is None:
            raise FailedPrecondition(
                "This node is not part of a swarm, so there is none to recover.",
                hint="Use --force-new-cluster on a manager of the swarm that lost its majority.",
            )
        if request != local_pb2.InitRequest(force_new_cluster=True):
            raise InvalidArgument(
                "--force-new-cluster keeps the swarm's settings",
                hint="Omit the other options, and change settings later with `swarmnet swarm update`.",
            )
        status = await check_majority_lost(active)
        log.warning(
            "forcing a new cluster with this manager only", node=active.node_id, committed=status.commit_index
        )
        self._active = None
        await self._end_background()
        await active.stop()
        try:
            kek = directory.find_kek(self._settings.raft_dir, self._files.lock.keks())
            done = await asyncio.to_thread(force_new_cluster, self._settings, active.node_id, kek)
        finally:
            active = await self._restart()
        await active.wait_until_leading(FIRST_LEAD_S)
        answer = self._init_response(active)
        answer.recovered.MergeFrom(
            local_pb2.Recovered(
                committed_index=status.commit_index, last_index=done.last_index, removed=done.removed
            )
        )
        return answer

    async def _restart(self) -> ActiveManager:
        credentials = self._files.load()
        assert credentials is not None, "it was in a swarm"
        active = ActiveManager(self._settings, self._files, credentials, recovered=True)
        try:
            await active.start()
        except Exception as error:  # exit, so that the supervisor restarts the process
            self.failed.set_exception(error)
            raise
        self._enter(active)
        return active

    async def restore(self, key: SecretBytes, raw: bytes, *, keep_workers: bool) -> local_pb2.RestoreResponse:
        async with self._changing:
            await self._check_can_join()
            backup = await asyncio.to_thread(unseal, raw, key)
            active, removed = await restore_swarm(
                self._settings, self._files, backup, keep_workers=keep_workers
            )
            self._enter(active)
            log.warning("restored from a backup", index=backup.header.index)
            return local_pb2.RestoreResponse(
                node_id=active.node_id,
                cluster_id=active.cluster_id,
                index=backup.header.index,
                created_at=backup.header.created_at,
                removed=removed,
                address=self._settings.bootstrap_address,
                unconfirmed=unconfirmed_workers(active.store.state),
                unencrypted=unencrypted_networks(active.store.state),
            )

    async def join(self, request: local_pb2.JoinRequest) -> local_pb2.JoinResponse:
        async with self._changing:
            await self._check_can_join()
            token = parse_token(request.token)
            self._state, self._error = "pending", ""
            try:
                if not request.keep_address:
                    self._settings = await for_joining(self._settings, request.addresses)
                active = await join_swarm(self._settings, self._files, token, list(request.addresses))
            except SwarmnetError as error:
                self._error = error.message
                raise
            finally:
                self._state = "inactive"
            self._enter(active)
            return local_pb2.JoinResponse(node_id=active.node_id, cluster_id=active.cluster_id)

    async def reconnect(self, addresses: Sequence[str]) -> list[str]:
        self._check_usable()
        if self._active is None:
            raise FailedPrecondition(
                "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
            )
        return await self._active.reconnect(addresses)

    async def _check_can_join(self) -> None:
        """Raise FailedPrecondition if this host is in a swarm or uses a cluster store."""
        self._check_inactive()
        await check_no_cluster_store(self._settings.worker_socket)

    def _check_inactive(self) -> None:
        self._check_usable()
        if self._active is not None or self._credentials is not None:
            raise FailedPrecondition(
                "This node is already part of a swarm. Use `swarmnet swarm leave` to leave this swarm "
                "and join another one."
            ).with_details(cause=Cause.ALREADY_MEMBER)

    async def leave(self, *, force: bool) -> None:
        async with self._changing:
            if not force:
                self._check_usable()
            if self._credentials is not None or self._state in ("locked", "error"):
                await self._abandon()
                return
            if (active := self._active) is None:
                raise FailedPrecondition(
                    "This node is not part of a swarm", hint="Run `swarmnet info` to see this node's state."
                )
            if not force:
                check_may_leave(active)
            await _remove_from_swarm(active, force=force)
            self._active, self._state = None, "inactive"
            await self._end_background()
            await active.stop()
            self._files.erase()
            log.info("left the swarm", node=active.node_id)

    # Promotion and demotion

    async def prepare_take_over(self) -> local_pb2.PrepareTakeOverResponse:
        async with self._changing:
            self._check_inactive()
            if (worker := await query_daemon(self._settings.worker_socket)) is not None:
                self._settings = await for_joining(self._settings, worker.managers)
        self._signing_request = make_request()
        return local_pb2.PrepareTakeOverResponse(
            csr_pem=self._signing_request.pem.decode(), bootstrap_address=self._settings.bootstrap_address
        )

    async def take_over(self, request: local_pb2.TakeOverRequest) -> None:
        """Accept the identity of this host's promoted worker, and start joining Raft.

        The role change is saved before the identity, so a crash leaves either no identity or a resumable
        change.
        """
        async with self._changing:
            await self._check_can_join()
            identity, self._signing_request = (
                identity_from_take_over(request, self._signing_request, MANAGER),
                None,
            )
            change = RoleChange(CallerRole.MANAGER, tuple(request.manager_addresses))
            self._files.erase()
            self._change.save(change)
            self._files.save(identity)
            remember(self._settings)
            self._continue_role_change(change, identity)

    def _continue_role_change(self, change: RoleChange, credentials: Identity) -> None:
        self._credentials, self._state, self._error = credentials, "pending", ""
        work = self._become_manager if change.to is CallerRole.MANAGER else self._hand_over
        self._run(work(credentials, change.managers))

    async def _become_manager(self, credentials: Identity, managers: Sequence[str]) -> None:
        try:
            active = await become_manager(self._settings, self._files, credentials, managers, self._set_error)
        except SwarmnetError as error:
            self._reset(error.message)
            log.warning("promotion was cancelled", error=error.message)
            return
        self._credentials = None
        self._change.erase()
        self._enter(active)

    async def _step_down(self, active: ActiveManager) -> None:
        """Wait until this node is demoted, then stop the manager and hand its identity to
        the host's worker."""
        managers = await wait_for_demotion(active, self._settings.worker_socket, self._set_error)
        async with self._changing:
            if self._active is not active:
                return
            log.info("demoted", node=active.node_id)
            self._credentials, self._active, self._state = active.credentials, None, "pending"
            self._change.save(RoleChange(CallerRole.WORKER, managers))
            await active.stop()
        await self._hand_over(self._credentials, managers)

    async def _hand_over(self, credentials: Identity, managers: Sequence[str]) -> None:
        await asyncio.to_thread(self._files.forget_swarm)
        self._state = "demoted"  # set only now: until the erase, a restart would come back locked
        try:
            await hand_over(self._settings.worker_socket, credentials, managers, self._set_error)
        except Unauthenticated as error:
            self._reset(error.message)
            log.warning("removed from the swarm", error=error.message)
            return
        self._reset("")
        log.info("handed over to the worker", node=credentials.node_id)

    async def _abandon(self) -> None:
        """Erase the local state without contacting the swarm, as when leaving while locked
        or changing roles."""
        await self._locked_listener.close()
        await self._end_background()
        self._reset("")
        log.info("left the swarm")

    def _reset(self, why: str) -> None:
        self._files.erase()
        self._credentials, self._state, self._error, self._unusable = None, "inactive", why, None

    def _set_error(self, what: str) -> None:
        self._error = what


async def _remove_from_swarm(active: ActiveManager, *, force: bool) -> None:
    """Remove this manager from the swarm. With `force`, ignore a failure to reach a leader.

    A duplicate of a manager removes nothing, since the original still uses the node.
    """
    if len(active.peers.members()) <= 1 or active.is_duplicate():
        return
    try:
        await depart(active)
    except SwarmnetError as error:
        if not force:
            raise
        log.warning("left the swarm without being removed from it", node=active.node_id, error=str(error))


async def check_no_cluster_store(worker: Path) -> None:
    """Raise FailedPrecondition if the worker at the socket path `worker` uses a cluster store."""
    info = await query_daemon(worker)
    if info is not None and info.cluster_store:
        raise store_in_use()


def _clock_error(identity: Identity) -> str:
    problem = validity_problem(identity.certificate_pem, datetime.now(UTC))
    return problem and f"this manager's certificate {problem}. Set this host's clock; no restart is needed"


def lock_state_dir(state_dir: Path) -> int:
    """Lock the state directory against other managers until the process exits. Return the descriptor."""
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
