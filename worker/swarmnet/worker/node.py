"""The worker's lifecycle in swarm mode: inactive until `swarm join`, then active across restarts."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import Final, NoReturn

import structlog

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import ImagesQuestion, NodeImages
from swarmnet.core.errors import (
    Cause,
    FailedPrecondition,
    NotFound,
    SwarmnetError,
    SwarmScoped,
    Unavailable,
)
from swarmnet.core.identity.tokens import parse_token
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text import hostport
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.daemon.other_daemon import query_daemon
from swarmnet.host.node import address_choice
from swarmnet.host.node.enrol import Enrolment, enrol, identity_from_take_over
from swarmnet.host.node.identity import WORKER, Identity, SigningRequest, make_request
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.host.system import own_address
from swarmnet.worker import public_address, saved_assignment
from swarmnet.worker.attach import records
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.config import Config
from swarmnet.worker.host_address import for_joining, remember, with_current_address
from swarmnet.worker.locks import lock
from swarmnet.worker.membership import MakeDatapath, MakeGossip, Membership
from swarmnet.worker.metrics import Reading
from swarmnet.worker.network.dns.query_sockets import QuerySockets
from swarmnet.worker.network.keys.pair_key_file import PairKeyFile
from swarmnet.worker.orchestrator.attachments import Attachments
from swarmnet.worker.orchestrator.executors import make_executors, make_store
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.process.executor import has_ended
from swarmnet.worker.runtime import Datapath, ShowNetworks
from swarmnet.worker.session.addresses import KnownManagers

log = structlog.get_logger()

JOIN_TIMEOUT_S: Final = 20.0
_NO_CERTIFICATE: Final = (
    "this worker's certificate is missing, so it has left the swarm and stopped its tasks; "
    "run `swarmnet swarm join` to rejoin"
)


class Worker:
    """A swarm-mode worker, which joins and leaves swarms at the request of the local gRPC service.

    `failed` receives an exception when a component fails and the process should be restarted.
    """

    def __init__(
        self,
        config: Config,
        make_datapath: MakeDatapath,
        make_gossip: MakeGossip,
        rng: random.Random,
    ) -> None:
        self.config = config
        self._make_datapath = make_datapath
        self._make_gossip = make_gossip
        self._rng = rng
        self._files = IdentityFiles(config.state_dir)
        self._pair_key = PairKeyFile(config.run_dir, config.state_dir)
        self._leaving = config.state_dir / "leaving"
        self._member: Membership | None = None
        self._prepared: Datapath | None = None
        self._image_service: ImageService | None = None
        """Used only outside a swarm."""
        self._offered: SigningRequest | None = None
        self._pending = False
        self._error = ""
        self._changing = asyncio.Lock()
        self._watcher: asyncio.Task[None] | None = None
        self.show_networks: ShowNetworks = lambda _: None
        self._locks: list[int] = []
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def in_swarm(self) -> bool:
        return self._member is not None

    async def start(self) -> None:
        """Resume from the state on disk. Raise FailedPrecondition if another worker is using it."""
        self._locks = lock(self.config)
        identity = await asyncio.to_thread(self._files.load)
        managers = KnownManagers(self.config.state_dir, self._rng)
        if identity is None:
            is_lost = managers.are_saved and not self._leaving.exists()
            self._error = _NO_CERTIFICATE if is_lost else ""
            self.show_networks(())
            await self._clean_up()
            await self._prepare()
            return
        managers.load()
        await asyncio.to_thread(remember, self.config)
        await self._activate(identity, managers)

    async def stop(self) -> None:
        """Shut down, leaving tasks running and traffic flowing."""
        async with self._changing:
            await self._stop_watching()
            if self._member is not None:
                await self._member.stop()
                self._member = None
            if self._image_service is not None:
                await self._image_service.close()
            await self._unprepare()
        while self._locks:
            os.close(self._locks.pop())

    async def announce_restart(self) -> None:
        """Tell the leader, if one answers soon, that this worker is about to restart."""
        if self._member is not None:
            await self._member.departure.announce_restart()

    async def prepare_shutdown(self) -> None:
        """Move clients and tasks to other nodes, because this host is about to shut down."""
        if self._member is not None:
            await self._member.departure.prepare_shutdown()

    def info(self) -> local.LocalInfo:
        info = local.LocalInfo(
            role=types.ROLE_WORKER,
            state=self._state(),
            error=self._error,
            version=version("swarmnet"),
            advertised=self.config.advertise,
            data_path=self.config.data_path,
        )
        if (member := self._member) is not None:
            info.node_id, info.cluster_id = member.identity.node_id, member.identity.cluster_id
            info.advertised, info.data_path = member.config.advertise, member.config.data_path
            info.managers.extend(member.managers.addresses)
            info.manager_id = member.session.manager_id
            info.conditions.extend(member.conditions.current)
            info.abilities.extend(member.abilities.table)
            info.esp_offload = member.esp_offload
            info.cluster_version = member.cluster_version
            info.data_path_port, info.has_lanes = member.data_path_port, member.has_lanes
            info.error = self._error or member.last_error
            info.refused.update(member.refused())
            statuses = member.executor.statuses().values()
            info.running_tasks = sum(1 for s in statuses if s.state and not has_ended(s))
        return info

    async def reading(self) -> Reading:
        """Return a snapshot of the worker for metrics."""
        return Reading(await self._member.reading() if self._member is not None else None, self._error)

    async def join(self, request: local.JoinRequest) -> local.JoinResponse:
        """Join the swarm that issued the token, as a worker.

        Raise MalformedToken or BadToken; FailedPrecondition if the node is already in a swarm or the kernel
        lacks support; or Unavailable if no manager answers. Once the node has its certificate, raise the
        managers' refusal of its session, or Unavailable after 20 s without a reply; the node then keeps
        trying in the background.
        """
        async with self._changing:
            self._check_not_in_swarm()
            token = parse_token(request.token)
            self._pending, self._error = True, ""
            try:
                asked = ca_pb2.IssueCertificateRequest(hostname=self.config.hostname, role=types.ROLE_WORKER)
                enrolment = await enrol(token, await self._join_addresses(request.addresses), asked)
                if not request.keep_address:
                    self.config = await for_joining(self.config, request.addresses, enrolment.managers)
                member = await self._join(enrolment, request.addresses)
            finally:
                self._pending = False
        with suppress(TimeoutError):
            async with asyncio.timeout(JOIN_TIMEOUT_S):
                await member.session.decided.wait()
        if not member.session.established.is_set():
            raise _not_accepted(member)
        return local.JoinResponse(node_id=member.identity.node_id, cluster_id=member.identity.cluster_id)

    async def _join_addresses(self, given: Sequence[str]) -> list[str]:
        """Add a local address for this host's manager if it is behind NAT, which may not loop back."""
        manager = await self._local_manager()
        if not manager.local_address or own_address.is_local(manager.advertised):
            return list(given)
        own = hostport.host_of(manager.local_address)
        targets = (hostport.split(each, BOOTSTRAP_PORT) for each in given)
        return [*(hostport.join(own, port) for host, port in targets if host == manager.advertised), *given]

    async def _local_manager(self) -> local.LocalInfo:
        """Return the status of this host's manager daemon, which is empty if none answers."""
        socket = self.config.manager_socket
        return (await query_daemon(socket) if socket.exists() else None) or local.LocalInfo()

    async def prepare_take_over(self) -> local.PrepareTakeOverResponse:
        """Create a key and a signing request for taking over the identity of this host's demoted manager.

        Raise FailedPrecondition if the worker is already in a swarm.
        """
        self._check_not_in_swarm()
        self._offered = await asyncio.to_thread(make_request)
        return local.PrepareTakeOverResponse(csr_pem=self._offered.pem.decode())

    async def take_over(self, request: local.TakeOverRequest) -> None:
        """Become a worker with the demoted manager's identity.

        Raise InvalidArgument if the certificate does not match the prepared key.
        """
        async with self._changing:
            self._check_not_in_swarm()
            identity = identity_from_take_over(request, self._offered, WORKER)
            if address_choice.load(self.config.state_dir) is not None:  # it was a worker before
                self.config = with_current_address(self.config)
            else:
                own = (await self._local_manager()).advertised
                self.config = await for_joining(self.config, [own] if own else [], request.manager_addresses)
            self._offered = None
            await self._join(Enrolment(identity, tuple(request.manager_addresses)))
            self._error = ""

    def _check_not_in_swarm(self) -> None:
        if self.in_swarm:
            raise FailedPrecondition(
                "This node is already part of a swarm. Use `swarmnet swarm leave` to leave this swarm "
                "and join another one."
            ).with_details(cause=Cause.ALREADY_MEMBER)

    def attach(self, request: local.AttachRequest) -> AsyncGenerator[local.AttachEvent]:
        """Run a command on an attachable network. Raise NotFound outside a swarm."""
        return self._attachments(request.network).run(request, secrets.token_hex(16))

    async def send_signal(self, request: local.SignalRequest) -> None:
        """Signal a command that `attach` runs. Raise NotFound outside a swarm."""
        if self._member is None:
            raise NotFound("this node is not part of a swarm, so it runs no commands")
        await self._member.attachments.send_signal(request)

    async def make_place(self, request: local.MakePlaceRequest) -> local.MakePlaceResponse:
        """Create a network namespace on an attachable network for a container of the local Docker engine.

        Raise NotFound outside a swarm.
        """
        return await self._attachments(request.network).make_place(request, secrets.token_hex(16))

    def attacher(self) -> Attacher | None:
        """Return the attacher of other runtimes' containers, or None outside a swarm."""
        return self._member.attacher if self._member is not None else None

    def _attachments(self, network: str) -> Attachments:
        if (member := self._member) is None:
            raise NotFound(
                f"network {network} not found",
                hint="This node is not part of a swarm: see `swarmnet swarm join`.",
            )
        return member.attachments

    async def connect(self, request: local.ConnectRequest) -> NoReturn:
        """Raise SwarmScoped: an existing process cannot join a swarm network."""
        raise SwarmScoped(
            f"cannot attach a process to network {request.network}: `swarmnet attach` works only in store "
            "mode, and this worker has no cluster store",
            hint="On a swarm's attachable network, start a command with `swarmnet run`, or attach a network "
            "namespace with the CNI plugin swarmnet-cni: see docs/runtimes.md.",
        )

    async def disconnect(self, request: local.DisconnectRequest) -> NoReturn:
        raise _no_store_error()

    async def list_endpoints(self, request: local.ListEndpointsRequest) -> NoReturn:
        raise _no_store_error()

    async def reconnect(self, request: local.ReconnectRequest) -> local.ReconnectResponse:
        """Add manager addresses to try.

        Raise FailedPrecondition outside a swarm, and Unavailable if no manager answers at any of them.
        """
        if (member := self._member) is None:
            raise FailedPrecondition(
                "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
            )
        return local.ReconnectResponse(answered=await member.reconnect(request.addresses))

    async def manage_images(self, question: ImagesQuestion) -> NodeImages:
        """List, load or remove images in this host's image store, in a swarm or not."""
        if self._member is not None:
            return await self._member.executor.image_service.manage(question)
        if self._image_service is None:
            self._image_service = ImageService(make_store(self.config), _ignore_image_change)
        return await self._image_service.manage(question)

    async def leave(self) -> None:
        """Leave the swarm, removing this node's tasks, keys and kernel state before returning."""
        async with self._changing:
            if (member := self._member) is None:
                raise FailedPrecondition(
                    "This node is not part of a swarm", hint="There is nothing to leave: see `swarmnet info`."
                )
            await self._stop_watching()
            await member.announce_leave()
            await self._leave_swarm(member)
            self._error = ""
            log.info("left the swarm")

    def _state(self) -> str:
        if self._member is None:
            return "pending" if self._pending else ("error" if self._error else "inactive")
        return "active" if self._member.session.established.is_set() else "pending"

    async def _join(self, enrolment: Enrolment, given: Sequence[str] = ()) -> Membership:
        managers = KnownManagers(self.config.state_dir, self._rng)
        managers.replace_addresses(enrolment.managers)
        # A manager that was joined by a private address may advertise a public one, which a firewall blocks.
        hosts = {hostport.split(each, BOOTSTRAP_PORT)[0] for each in given}
        hosts -= set(map(hostport.host_of, enrolment.managers))
        ports = {hostport.split(each, 0)[1] for each in enrolment.managers}
        managers.remember(sorted(hostport.join(host, port) for host in hosts for port in ports))
        await asyncio.to_thread(managers.save)
        await asyncio.to_thread(remember, self.config)
        # Saved last, so that a worker with an identity always knows its managers.
        await asyncio.to_thread(self._files.save, enrolment.identity)
        try:
            return await self._activate(enrolment.identity, managers)
        except OSError as error:
            self._forget_identity(managers)
            raise FailedPrecondition(
                f"this host cannot be a worker: {error}", hint="Run `swarmnet doctor` to see what is missing."
            ) from error
        except BaseException:
            self._forget_identity(managers)
            raise

    async def _activate(self, identity: Identity, managers: KnownManagers) -> Membership:
        pair_key = await asyncio.to_thread(self._pair_key.load)
        datapath = self._prepared or self._make_datapath(self.config)
        self._prepared = None
        member = Membership(
            self.config,
            identity,
            managers,
            datapath,
            make_gossip=self._make_gossip,
            rng=self._rng,
            pair_key=pair_key,
            show_networks=self.show_networks,
        )
        try:
            await member.start()
        except BaseException:
            await datapath.close()
            raise
        self._member = member
        self._watcher = asyncio.create_task(self._watch(member))
        return member

    async def _watch(self, member: Membership) -> None:
        """Leave the swarm when the managers remove this node; set `failed` if a component fails."""
        try:
            removed = await member.ended
            log.warning("no longer a worker of the swarm", reason=removed.reason)
            async with self._changing:
                self._watcher = None
                await self._leave_swarm(member, comes_back=removed.promoted)
                rejoin = "run `swarmnet swarm join` to rejoin"
                self._error = (
                    "" if removed.promoted else f"removed from the swarm: {removed.reason}; {rejoin}"
                )
        except Exception as error:
            if not self.failed.done():
                self.failed.set_exception(error)

    async def _leave_swarm(self, member: Membership, *, comes_back: bool = False) -> None:
        """Erase this node's identity, then its tasks and networks; a restart after a crash finishes the rest.

        `comes_back` keeps the records of used keys, for a promoted node that may become a worker again.
        """
        self._leaving.touch()
        await asyncio.to_thread(self._forget_identity, member.managers)
        self._member, self.config = None, replace(member.config, provisional=False)
        await member.tear_down(comes_back=comes_back)
        self.show_networks(())
        if not comes_back:
            address_choice.erase(self.config.state_dir)
            public_address.erase(self.config.state_dir)
        self._leaving.unlink()

    def _forget_identity(self, managers: KnownManagers) -> None:
        self._files.erase()
        self._pair_key.erase()
        managers.erase()

    async def _prepare(self) -> None:
        """Do the slow parts of joining in advance: probe the kernel and install the firewall rules."""
        datapath = self._make_datapath(self.config)
        QuerySockets(datapath.run_in_sandbox).keep_only(
            ()
        )  # left by a worker that stopped while leaving its swarm
        try:
            await datapath.start()
            await datapath.prepare()
        except (SwarmnetError, OSError) as error:
            await datapath.close()
            log.warning("failed to prepare the data path; joining will retry", error=str(error))
        else:
            self._prepared = datapath

    async def _unprepare(self) -> None:
        """Remove the kernel state that `_prepare` created, if the worker never joined a swarm."""
        datapath, self._prepared = self._prepared, None
        if datapath is not None:
            try:
                await datapath.remove_all()
            finally:
                await datapath.close()

    async def _clean_up(self) -> None:
        """Remove any tasks and kernel state that an earlier membership left behind."""
        records.erase(self.config.containers, self.config.state_dir)
        saved_assignment.erase(self.config.run_dir)
        if not (self._error or self._leaving.exists() or _has_entries(self.config.run_dir / "netns")):
            return
        executor = make_executors(self.config, lambda: None)
        await executor.adopt()
        await executor.forget_all()
        await executor.close()
        datapath = self._make_datapath(self.config)
        try:
            await datapath.start()
            # it may have left to become a manager, so keep the ledger
            await datapath.remove_all(comes_back=True)
            self._leaving.unlink(missing_ok=True)
        except (SwarmnetError, OSError) as error:
            self._error = str(error)
            log.warning("failed to remove leftover kernel state", error=str(error))
        finally:
            await datapath.close()

    async def _stop_watching(self) -> None:
        if self._watcher is not None:
            await cancel_and_wait(self._watcher)
            self._watcher = None


def _not_accepted(member: Membership) -> SwarmnetError:
    """Return the error for a node that joined but got no assignment: the managers' refusal, or a timeout."""
    if (refusal := member.session.refusal) is not None:
        undo = "This node has joined and keeps trying. Run `swarmnet swarm leave` here to stop it."
        return type(refusal)(refusal.message, hint=f"{refusal.hint}\n{undo}".strip())
    return Unavailable(
        "Timeout was reached before node joined. The attempt to join the swarm will continue in the "
        "background.",
        hint=f"Run `swarmnet info` to see its progress. Last error: {member.last_error or 'no answer'}",
    )


async def _ignore_image_change() -> None:
    """Do nothing: outside a swarm, no manager needs to know of image changes."""


def _no_store_error() -> FailedPrecondition:
    return FailedPrecondition(
        "this host has no cluster store", hint="In a swarm, manage tasks through their service."
    )


def _has_entries(folder: Path) -> bool:
    return folder.is_dir() and any(folder.iterdir())
