"""The swarmnet-manager daemon: the transitions between its states (daemon_state.py).

Transitions run one at a time, and enter their target state last. If one fails after it has stopped or written
something, the state directory decides the state, as it does after a kill.
"""

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial, wraps
from pathlib import Path
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

import grpc.aio
import structlog

from swarmnet.api.v1 import local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import unseal
from swarmnet.core.compat import wording
from swarmnet.core.errors import (
    BadUnlockKey,
    Cause,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    SwarmnetError,
    Unauthenticated,
)
from swarmnet.core.identity.certificates import has_valid_root
from swarmnet.core.identity.tokens import parse_token
from swarmnet.core.network.kvstore.exclusion import store_in_use
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.host.aio.cancellation import cancel_and_wait, discard_exception, finish_in_thread
from swarmnet.host.aio.ticks import until_tick_s
from swarmnet.host.daemon.metrics import MetricsServer
from swarmnet.host.daemon.other_daemon import query_daemon
from swarmnet.host.node.enrol import identity_from_take_over
from swarmnet.host.node.identity import MANAGER, Identity, make_request
from swarmnet.manager.active import ActiveManager
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.tokens import token_of
from swarmnet.manager.daemon_state import (
    SEE_INFO,
    Active,
    DaemonState,
    Demoted,
    Entering,
    Inactive,
    Locked,
    Promoting,
    Stopped,
    Unusable,
    check_usable,
    describe,
    manager_of,
)
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.metrics import Reading
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.server.forward import Swarm
from swarmnet.manager.server.local import LocalService
from swarmnet.manager.server.locked_listener import LockedListener
from swarmnet.manager.server.pipeline import Pipelines
from swarmnet.manager.server.rate_limit import Attempts
from swarmnet.manager.server.server import STOP_GRACE_S, make_socket_server
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.address_change import for_joining, remember
from swarmnet.manager.transitions.cluster_creation import parse_cluster_options
from swarmnet.manager.transitions.demotion import hand_over, wait_for_demotion
from swarmnet.manager.transitions.departure import check_may_leave, depart
from swarmnet.manager.transitions.init_and_join import FIRST_LEAD_S, init_swarm, join_swarm
from swarmnet.manager.transitions.own_identity import own_identity, stored_identity, temporary_identity
from swarmnet.manager.transitions.promotion import become_manager
from swarmnet.manager.transitions.recovery import (
    check_majority_lost,
    force_new_cluster,
    restore_swarm,
    unconfirmed_workers,
    unencrypted_networks,
)
from swarmnet.manager.transitions.role_change import RoleChange, RoleChangeFile

log = structlog.get_logger()

_CLOCK_CHECK_S: Final = 2.0
_REISSUE_RETRY_S: Final = 30.0

_P = ParamSpec("_P")
_T = TypeVar("_T")


def _command(
    method: Callable[Concatenate[Daemon, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Daemon, _P], Coroutine[Any, Any, _T]]:
    """Make a method run alone and to its end, although gRPC cancels a call whose client has gone."""

    @wraps(method)
    async def run(self: Daemon, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        await self._changing.acquire()
        task = asyncio.create_task(method(self, *args, **kwargs))
        self._last_command = task
        task.add_done_callback(lambda _: self._changing.release())
        task.add_done_callback(discard_exception)
        try:
            return await asyncio.shield(task)
        except OSError as error:
            raise _explain(error, self.settings) from error

    return run


class Daemon:
    """The manager process. The future `failed` gets an exception if the process must exit."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._files = ManagerFiles(settings.state_dir)
        self._change = RoleChangeFile(settings.state_dir)
        self._state: DaemonState = Inactive()
        self._background: asyncio.Task[None] | None = None
        self._last_command: asyncio.Task[Any] | None = None  # the event loop holds tasks only weakly
        self._clock_watch: asyncio.Task[None] | None = None
        self._attempts = Attempts()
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
        self._enter(await self._resume())
        self._socket = await make_socket_server(self._settings.socket, self._swarm, self._pipelines)
        local_pb2_grpc.add_LocalServicer_to_server(LocalService(self), self._socket)
        await self._socket.start()
        self._clock_watch = asyncio.create_task(self._keep_certificate_valid())
        self._clock_watch.add_done_callback(self._propagate_failure)
        log.info("manager started", state=self._state.name, socket=str(self._settings.socket))

    async def stop(self) -> None:
        if self._socket is not None:
            await self._pipelines.end(STOP_GRACE_S)
            await self._socket.stop(STOP_GRACE_S)
            self._settings.socket.unlink(missing_ok=True)
        async with self._changing:
            if self._clock_watch is not None:
                await cancel_and_wait(self._clock_watch)
            await self._halt()
        await self._metrics.stop()
        os.close(self._lock)
        log.info("manager stopped")

    @property
    def settings(self) -> Settings:
        """The settings, with the host's current address."""
        return self._settings

    def move(self, settings: Settings) -> None:
        """Advertise this host's new address."""
        self._settings = settings
        if isinstance(self._state, Active):
            self._state.manager.move(settings)
            asyncio.get_running_loop().run_in_executor(None, remember, settings)

    async def _reading(self) -> Reading:
        if isinstance(self._state, Active):
            return await self._state.manager.reading()
        return Reading(locked=isinstance(self._state, Locked))

    def _swarm(self) -> Swarm:
        return manager_of(self._state)

    # The steps that transitions share

    def _enter(self, state: DaemonState) -> None:
        """Change the state, and start its background work. Nothing else writes the state."""
        self._state = state
        match state:
            case Active(manager):
                manager.failed.add_done_callback(self._propagate_failure)
                self._run(self._step_down(state))
                log.info("joined the swarm", node=manager.node_id, cluster=manager.cluster_id)
            case Promoting():
                self._run(self._become_manager(state))
            case Demoted():
                self._run(self._hand_over(state))
            case Unusable(cause):
                log.error("the state directory cannot be used", error=cause.message, hint=cause.hint)

    async def _halt(self) -> None:
        """Stop everything that runs in the current state."""
        if self._background is not None and self._background is not asyncio.current_task():
            await cancel_and_wait(self._background)
        match self._state:
            case Active(manager):
                self._enter(Stopped(manager.credentials))
                await manager.stop()
            case Locked(listener=listener):
                await listener.close()

    async def _resume(self, *, recovered: bool = False) -> DaemonState:
        """Return the state that the state directory records, with its listeners open."""
        files = self._files
        if not files.holds_swarm():
            return Inactive()
        try:
            if files.lock.needs_unlock_key:
                locked = Locked(files.subject(), LockedListener(self._settings.raft_listener))
                await locked.listener.open()
                return locked
            change = self._change.load()
            identity = await asyncio.to_thread(own_identity, self._settings, files, datetime.now(UTC))
        except SwarmnetError as error:
            return Unusable(error)
        remember(self._settings)
        if change is not None and change.to is CallerRole.MANAGER:
            return Promoting(identity, change.managers)
        if change is not None:
            return await self._demoted(identity, change.managers)
        manager = ActiveManager(self._settings, files, identity, recovered=recovered)
        if identity != await asyncio.to_thread(stored_identity, files):
            manager.adopt(identity, temporary=True)
        await manager.start()
        return Active(manager)

    @asynccontextmanager
    async def _transition(self) -> AsyncIterator[None]:
        """Halt the current state for a block that prepares the next. If it fails, resume from the disk."""
        try:
            await self._halt()
            yield
        except Exception as error:
            self._enter(await self._state_after(error))
            raise

    async def _state_after(self, failure: Exception) -> DaemonState:
        with suppress(OSError):  # the next command or start tries again
            self._files.clean_up_after_crash()
        try:
            state = await self._resume()
        except Exception as error:
            self._fail(error)
            return Unusable(_explain(error, self._settings))
        return Inactive(_explain(failure, self._settings).message) if isinstance(state, Inactive) else state

    @asynccontextmanager
    async def _entering(self, settings: Settings) -> AsyncIterator[None]:
        """Prepare the state directory for a block that enters a swarm with these settings."""
        self._files.begin()
        before, self._settings = self._settings, settings
        try:
            async with self._transition():
                self._enter(Entering())
                remember(settings)
                yield
        finally:
            if isinstance(self._state, Inactive):
                self._settings = before

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        self._background = asyncio.create_task(work)
        self._background.add_done_callback(self._propagate_failure)

    def _propagate_failure(self, failed: asyncio.Future[None]) -> None:
        if not failed.cancelled() and (error := failed.exception()):
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if not self.failed.done():
            self.failed.set_exception(error)

    # Certificate replacement

    async def _keep_certificate_valid(self) -> None:
        """Replace the certificate whenever it is not valid, as after the clock was set. Never returns."""
        while True:
            await asyncio.sleep(until_tick_s(_CLOCK_CHECK_S))
            if self._needs_certificate():
                async with self._changing:
                    if self._needs_certificate():
                        await self._replace_certificate(manager_of(self._state))
                if self._needs_certificate():
                    await asyncio.sleep(_REISSUE_RETRY_S)

    def _needs_certificate(self) -> bool:
        if not isinstance(self._state, Active):
            return False
        identity, now = self._state.manager.credentials, datetime.now(UTC)
        return not identity.is_valid(now) and has_valid_root(identity.root_pem, now)

    async def _replace_certificate(self, active: ActiveManager) -> None:
        stored, now = await asyncio.to_thread(stored_identity, self._files), datetime.now(UTC)
        if stored is not None and stored.is_valid(now):
            active.adopt(stored, temporary=False)
        elif active.peers.leader_id() and active.store.state.cluster() is not None:
            active.adopt(temporary_identity(active.store.state, active.credentials, now), temporary=True)
        else:  # Raft applies its journal only under a leader, so the root key must be read from the disk
            await self._halt()
            self._enter(await self._resume())

    # local.Operations

    def info(self) -> local_pb2.LocalInfo:
        info = describe(self._state)
        info.advertised, info.local_address = self._settings.advertise, self._settings.local_address
        return info

    @_command
    async def unlock(self, unlock_key: SecretBytes) -> None:
        if not isinstance(self._state, Locked):
            raise FailedPrecondition(wording.NOT_LOCKED, hint=SEE_INFO).with_details(cause=Cause.NOT_LOCKED)
        self._attempts.check()
        try:
            await asyncio.to_thread(self._files.lock.unlock, unlock_key)
        except BadUnlockKey:
            self._attempts.failed()
            raise
        async with self._transition():
            try:
                check_usable(state := await self._resume())
            except Exception:
                self._files.lock.close()
                raise
        self._enter(state)
        log.info("unlocked")

    @_command
    async def init(self, request: local_pb2.InitRequest) -> local_pb2.InitResponse:
        if request.force_new_cluster:
            return await self._force_new_cluster(request)
        await self._check_can_join()
        options = parse_cluster_options(request)
        async with self._entering(await for_joining(self._settings, ())):
            active = await init_swarm(self._settings, self._files, options)
        self._enter(Active(active))
        await active.renewal.wait_for_first_report()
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
        """Make this manager the only one (`--force-new-cluster`)."""
        if isinstance(self._state, Inactive):
            raise FailedPrecondition(
                "This node is not part of a swarm, so there is none to recover.",
                hint="Use --force-new-cluster on a manager of the swarm that lost its majority.",
            )
        active = manager_of(self._state)
        if request != local_pb2.InitRequest(force_new_cluster=True):
            raise InvalidArgument(
                "--force-new-cluster keeps the swarm's settings",
                hint="Omit the other options, and change settings later with `swarmnet swarm update`.",
            )
        status = await check_majority_lost(active)
        log.warning(
            "forcing a new cluster with this manager only", node=active.node_id, committed=status.commit_index
        )
        async with self._transition():
            kek = directory.find_kek(self._settings.raft_dir, self._files.lock.keks())
            done = await asyncio.to_thread(force_new_cluster, self._settings, active.node_id, kek)
            state = await self._resume(recovered=True)
        self._enter(state)
        active = manager_of(state)
        await active.wait_until_leading(FIRST_LEAD_S)
        answer = self._init_response(active)
        answer.recovered.MergeFrom(
            local_pb2.Recovered(
                committed_index=status.commit_index, last_index=done.last_index, removed=done.removed
            )
        )
        return answer

    @_command
    async def restore(self, key: SecretBytes, raw: bytes, *, keep_workers: bool) -> local_pb2.RestoreResponse:
        await self._check_can_join()
        backup = await asyncio.to_thread(unseal, raw, key)
        async with self._entering(self._settings):
            active, removed = await restore_swarm(
                self._settings, self._files, backup, keep_workers=keep_workers
            )
        self._enter(Active(active))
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

    @_command
    async def join(self, request: local_pb2.JoinRequest) -> local_pb2.JoinResponse:
        await self._check_can_join()
        token, settings = parse_token(request.token), self._settings
        if not request.keep_address:
            settings = await for_joining(settings, request.addresses)
        async with self._entering(settings):
            active = await join_swarm(settings, self._files, token, list(request.addresses))
        self._enter(Active(active))
        await active.renewal.wait_for_first_report()
        return local_pb2.JoinResponse(node_id=active.node_id, cluster_id=active.cluster_id)

    async def reconnect(self, addresses: Sequence[str]) -> list[str]:
        if isinstance(self._state, Inactive):
            raise FailedPrecondition(
                "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
            )
        return await manager_of(self._state).reconnect(addresses)

    async def _check_can_join(self) -> None:
        """Raise FailedPrecondition if this host is in a swarm or uses a cluster store."""
        self._require_inactive()
        await check_no_cluster_store(self._settings.worker_socket)

    def _require_inactive(self) -> Inactive:
        check_usable(self._state)
        if not isinstance(self._state, Inactive):
            raise FailedPrecondition(
                "This node is already part of a swarm. Use `swarmnet swarm leave` to leave this swarm "
                "and join another one."
            ).with_details(cause=Cause.ALREADY_MEMBER)
        return self._state

    @_command
    async def leave(self, *, force: bool) -> None:
        state, node_id = self._state, self.info().node_id
        if isinstance(state, Inactive) and not self._files.is_erasing():
            raise FailedPrecondition("This node is not part of a swarm", hint=SEE_INFO)
        if not force:
            self._check_may_leave()
        if isinstance(state, Active):
            await _remove_from_swarm(state.manager, force=force)
        try:
            async with self._transition():
                self._files.erase()
        except OSError:
            if self._files.holds_swarm() or self._files.is_erasing():  # else the clean-up has finished it
                raise
        self._enter(Inactive())
        log.info("left the swarm", node=node_id)

    def _check_may_leave(self) -> None:
        check_usable(self._state)
        if isinstance(self._state, Active):
            check_may_leave(self._state.manager)
        elif self._files.holds_swarm() and directory.has_log(self._settings.raft_dir):
            raise FailedPrecondition(
                "This manager is not running, but has a Raft log: the swarm's majority may depend on it, and "
                "it may have changes that no other manager has.",
                hint="Correct the error that `swarmnet info` shows, or use `--force` to ignore this message.",
            )

    # Promotion and demotion. A disk error in the background ends the process, whose next start continues.

    @_command
    async def prepare_take_over(self) -> local_pb2.PrepareTakeOverResponse:
        state = self._require_inactive()
        if (worker := await query_daemon(self._settings.worker_socket)) is not None:
            self._settings = await for_joining(self._settings, worker.managers)
        state.offer = make_request()
        return local_pb2.PrepareTakeOverResponse(
            csr_pem=state.offer.pem.decode(), bootstrap_address=self._settings.bootstrap_address
        )

    @_command
    async def take_over(self, request: local_pb2.TakeOverRequest) -> None:
        """Accept the identity of this host's promoted worker, and start joining Raft.

        The role change is saved before the identity, so a crash leaves either no identity or a resumable
        change.
        """
        await self._check_can_join()
        identity = identity_from_take_over(request, self._require_inactive().offer, MANAGER)
        managers = tuple(request.manager_addresses)
        async with self._entering(self._settings):
            self._change.save(RoleChange(CallerRole.MANAGER, managers))
            self._files.save(identity)
        self._enter(Promoting(identity, managers))

    async def _become_manager(self, state: Promoting) -> None:
        try:
            active = await become_manager(
                self._settings, self._files, state.identity, state.managers, _reporter(state)
            )
        except SwarmnetError as error:
            self._give_up_identity(error.message)
            log.warning("promotion was cancelled", error=error.message)
            return
        self._enter(Active(active))

    async def _step_down(self, state: Active) -> None:
        """Wait until this node is demoted, and then stop the manager."""
        managers = await wait_for_demotion(state.manager, self._settings.worker_socket, _reporter(state))
        async with self._changing:
            log.info("demoted", node=state.manager.node_id)
            await finish_in_thread(partial(self._change.save, RoleChange(CallerRole.WORKER, managers)))
            await self._halt()
            self._enter(await self._demoted(state.manager.credentials, managers))

    async def _demoted(self, identity: Identity, managers: tuple[str, ...]) -> Demoted:
        """Erase Raft's files, once the demotion is recorded on disk."""
        await asyncio.to_thread(self._files.forget_swarm)
        return Demoted(identity, managers)

    async def _hand_over(self, state: Demoted) -> None:
        try:
            await hand_over(self._settings.worker_socket, state.identity, state.managers, _reporter(state))
        except Unauthenticated as error:
            self._give_up_identity(error.message)
            log.warning("removed from the swarm", error=error.message)
            return
        self._give_up_identity("")
        log.info("handed over to the worker", node=state.identity.node_id)

    def _give_up_identity(self, why: str) -> None:
        self._files.erase_identity()
        self._enter(Inactive(why))


def _reporter(state: Promoting | Active | Demoted) -> Callable[[str], None]:
    """Return a function that sets the error which `swarmnet info` shows while this state lasts."""

    def report(error: str) -> None:
        state.error = error

    return report


def _explain(error: Exception, settings: Settings) -> SwarmnetError:
    """Return the operator's error for a failed transition."""
    if isinstance(error, SwarmnetError):
        return error
    if isinstance(error, OSError):
        return Internal(
            f"cannot use the state directory {settings.state_dir}: {error}",
            hint="Free space or repair the disk. Repeat the command if `swarmnet info` shows no change.",
        )
    return Internal("an internal error occurred", hint="See the log of swarmnet-manager.")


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
