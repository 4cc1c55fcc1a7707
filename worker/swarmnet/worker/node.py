"""The worker's process: inactive until `swarm join`, active from then on, also after a restart."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
from collections.abc import AsyncGenerator
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Final, NoReturn

import structlog

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import ImagesQuestion, NodeImages
from swarmnet.core.errors import (
    FailedPrecondition,
    NotFound,
    SwarmnetError,
    SwarmScoped,
    Unavailable,
)
from swarmnet.core.identity.tokens import parse_token
from swarmnet.host.node.enrol import Enrolment, Preparation, enrol, identity_from_take_over, prepare
from swarmnet.host.node.identity import WORKER, Identity, SigningRequest, make_request
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.worker.config import Config
from swarmnet.worker.host_address import refreshed
from swarmnet.worker.locks import lock
from swarmnet.worker.membership import Datapath, MakeDatapath, MakeGossip, Membership
from swarmnet.worker.metrics import Reading
from swarmnet.worker.network.dns.query_sockets import QuerySockets
from swarmnet.worker.network.keys.pair_key_file import PairKeyFile
from swarmnet.worker.orchestrator.attachments import Attachments
from swarmnet.worker.orchestrator.executors import make_executors, make_store
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.process.executor import has_ended
from swarmnet.worker.session.addresses import Managers

log = structlog.get_logger()

JOIN_TIMEOUT_S: Final = 20.0
_NO_CERTIFICATE: Final = (
    "this worker's certificate is missing, so it is no node of the swarm any more, and its tasks are "
    "stopped; `swarmnet swarm join` makes this host a node again"
)


class Worker:
    """What the local service drives. `failed` fails when the process had better be started anew."""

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
        self._preparation: Preparation | None = None
        self._image_service: ImageService | None = None
        """Outside of a swarm."""
        self._offered: SigningRequest | None = None
        self._pending = False
        self._error = ""
        self._changing = asyncio.Lock()
        self._watcher: asyncio.Task[None] | None = None
        self._locks: list[int] = []
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def in_swarm(self) -> bool:
        return self._member is not None

    async def start(self) -> None:
        """Go on where the last process stopped. FailedPrecondition if another one is using the state."""
        self._locks = lock(self.config)
        identity = await asyncio.to_thread(self._files.load)
        managers = Managers(self.config.state_dir, self._rng)
        if identity is None:
            is_lost = managers.are_kept and not self._leaving.exists()
            self._error = _NO_CERTIFICATE if is_lost else ""
            await self._clean_up()
            await self._prepare()
            return
        managers.load()
        await self._activate(identity, managers)

    async def stop(self) -> None:
        """Leave tasks and traffic as they are."""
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
            info.managers.extend(member.managers.addresses)
            info.manager_id = member.session.manager_id
            info.cluster_version = member.cluster_version
            info.error = self._error or member.last_error
            info.refused.update(member.refused())
            statuses = member.executor.statuses().values()
            info.running_tasks = sum(1 for s in statuses if s.state and not has_ended(s))
        return info

    async def reading(self) -> Reading:
        """The values for metrics."""
        return Reading(await self._member.reading() if self._member is not None else None, self._error)

    async def join(self, request: local.JoinRequest) -> local.JoinResponse:
        """Become a worker of the swarm that the token is of.

        MalformedToken, BadToken, FailedPrecondition in a swarm or where the kernel refuses; Unavailable if no
        manager answers. When this node has joined already: what the managers refuse it with, Unavailable if
        they said nothing within 20 s. Joining goes on by itself then.
        """
        async with self._changing:
            self._check_outside()
            token = parse_token(request.token)
            self.config = refreshed(self.config)
            self._pending, self._error = True, ""
            try:
                prepared = self._preparation
                if prepared is None:
                    prepared = await asyncio.to_thread(prepare)
                asked = ca_pb2.IssueCertificateRequest(hostname=self.config.hostname, role=types.ROLE_WORKER)
                enrolment = await enrol(token, request.addresses, asked, prepared)
                member = await self._join(enrolment)
            finally:
                self._pending = False
        with suppress(TimeoutError):
            async with asyncio.timeout(JOIN_TIMEOUT_S):
                await member.session.decided.wait()
        if not member.session.established.is_set():
            raise _not_accepted(member)
        return local.JoinResponse(node_id=member.identity.node_id, cluster_id=member.identity.cluster_id)

    async def prepare_take_over(self) -> local.PrepareTakeOverResponse:
        """Make a key for the identity of this host's manager, which was demoted.

        FailedPrecondition in a swarm.
        """
        self._check_outside()
        self._offered = await asyncio.to_thread(make_request)
        return local.PrepareTakeOverResponse(csr_pem=self._offered.pem.decode())

    async def take_over(self, request: local.TakeOverRequest) -> None:
        """Be that node as a worker, from now on. InvalidArgument for what does not fit the key."""
        async with self._changing:
            self._check_outside()
            identity = identity_from_take_over(request, self._offered, WORKER)
            self.config = refreshed(self.config)
            self._offered = None
            await self._join(Enrolment(identity, tuple(request.manager_addresses)))
            self._error = ""

    def _check_outside(self) -> None:
        if self.in_swarm:
            raise FailedPrecondition(
                "This node is already part of a swarm. Use `swarmnet swarm leave` to leave this swarm "
                "and join another one."
            )

    def attach(self, request: local.AttachRequest) -> AsyncGenerator[local.AttachEvent]:
        """Run a command on an attachable network. NotFound outside of a swarm, where there is no network."""
        return self._attachments(request.network).run(request, secrets.token_hex(16))

    async def make_place(self, request: local.MakePlaceRequest) -> local.MakePlaceResponse:
        """Makes a place on an attachable network for a container of this host. NotFound outside of a
        swarm."""
        return await self._attachments(request.network).make_place(request, secrets.token_hex(16))

    def _attachments(self, network: str) -> Attachments:
        if (member := self._member) is None:
            raise NotFound(
                f"network {network} not found",
                hint="This node is not part of a swarm: see `swarmnet swarm join`.",
            )
        return member.attachments

    async def connect(self, request: local.ConnectRequest) -> NoReturn:
        """Processes that are there already join no swarm network."""
        raise SwarmScoped.of_network(request.network, "IMAGE COMMAND...")

    async def disconnect(self, request: local.DisconnectRequest) -> NoReturn:
        raise _without_store()

    async def list_endpoints(self, request: local.ListEndpointsRequest) -> NoReturn:
        raise _without_store()

    async def reconnect(self, request: local.ReconnectRequest) -> local.ReconnectResponse:
        """Look for managers at other addresses as well. FailedPrecondition outside of a swarm; Unavailable if
        none is there."""
        if (member := self._member) is None:
            raise FailedPrecondition(
                "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
            )
        return local.ReconnectResponse(answered=await member.reconnect(request.addresses))

    async def manage_images(self, question: ImagesQuestion) -> NodeImages:
        """Answers a question about this host's image store, in a swarm or not."""
        if self._member is not None:
            return await self._member.executor.image_service.manage(question)
        if self._image_service is None:
            self._image_service = ImageService(make_store(self.config), _tell_nobody)
        return await self._image_service.manage(question)

    async def leave(self) -> None:
        """Leave the swarm: tasks, keys and kernel state of this node are gone when this returns."""
        async with self._changing:
            if (member := self._member) is None:
                raise FailedPrecondition(
                    "This node is not part of a swarm", hint="There is nothing to leave: see `swarmnet info`."
                )
            await self._stop_watching()
            await member.announce_leave()
            await self._depart(member)
            self._error = ""
            log.info("left the swarm")

    def _state(self) -> str:
        if self._member is None:
            return "pending" if self._pending else ("error" if self._error else "inactive")
        return "active" if self._member.session.established.is_set() else "pending"

    async def _join(self, enrolment: Enrolment) -> Membership:
        managers = Managers(self.config.state_dir, self._rng)
        managers.replace_addresses(enrolment.managers)
        await asyncio.to_thread(managers.save)
        await asyncio.to_thread(
            self._files.save, enrolment.identity
        )  # last: whoever has it finds the managers
        self._preparation = None
        try:
            return await self._activate(enrolment.identity, managers)
        except OSError as error:
            self._forget_identity(managers)
            raise FailedPrecondition(
                f"this host cannot be a worker: {error}", hint="`swarmnet doctor` here tells what it lacks."
            ) from error
        except BaseException:
            self._forget_identity(managers)
            raise

    async def _activate(self, identity: Identity, managers: Managers) -> Membership:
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
        """Returns when the managers have removed this node, or when a part of it has failed."""
        try:
            removed = await member.ended
            log.warning("no worker of the swarm any more", reason=removed.reason)
            async with self._changing:
                self._watcher = None
                await self._depart(member, comes_back=removed.promoted)
                rejoin = "`swarmnet swarm join` makes this host a node again"
                self._error = (
                    "" if removed.promoted else f"removed from the swarm: {removed.reason}; {rejoin}"
                )
        except Exception as error:
            if not self.failed.done():
                self.failed.set_exception(error)

    async def _depart(self, member: Membership, *, comes_back: bool = False) -> None:
        """The identity goes first: whatever happens next, this node is of no swarm when it starts again, and
        takes the rest away then."""
        self._leaving.touch()
        await asyncio.to_thread(self._forget_identity, member.managers)
        self._member = None
        await member.dissolve(comes_back=comes_back)
        self._leaving.unlink()

    def _forget_identity(self, managers: Managers) -> None:
        self._files.erase()
        self._pair_key.erase()
        managers.erase()

    async def _prepare(self) -> None:
        """Make a key, probe the kernel and guard ports now: that loads modules and runs commands, and joining
        is quick."""
        self._preparation = await asyncio.to_thread(prepare)
        datapath = self._make_datapath(self.config)
        QuerySockets(datapath.run_in_sandbox).keep_only(())  # of a swarm that the last worker was leaving
        try:
            await datapath.start()
            await datapath.prepare_egress()
        except (SwarmnetError, OSError) as error:
            await datapath.close()
            log.warning("data path not prepared: joining will try again", error=str(error))
        else:
            self._prepared = datapath

    async def _unprepare(self) -> None:
        """What a worker of no swarm guards, nobody needs."""
        datapath, self._prepared = self._prepared, None
        if datapath is not None:
            try:
                await datapath.remove_all()
            finally:
                await datapath.close()

    async def _clean_up(self) -> None:
        """Outside of a swarm there are no tasks and nothing in the kernel: take away what was left behind."""
        if not (self._error or self._leaving.exists() or _has_entries(self.config.run_dir / "netns")):
            return
        executor = make_executors(self.config, lambda: None)
        await executor.adopt()
        await executor.forget_all()
        await executor.close()
        datapath = self._make_datapath(self.config)
        try:
            await datapath.start()
            await datapath.remove_all(comes_back=True)  # nobody knows why it left
            self._leaving.unlink(missing_ok=True)
        except (SwarmnetError, OSError) as error:
            self._error = str(error)
            log.warning("leftovers not removed", error=str(error))
        finally:
            await datapath.close()

    async def _stop_watching(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.gather(self._watcher, return_exceptions=True)
            self._watcher = None


def _not_accepted(member: Membership) -> SwarmnetError:
    """Why a node that has joined got no assignment: in the managers' words, if they said any."""
    if (refusal := member.session.refusal) is not None:
        undo = "This node has joined and goes on trying; `swarmnet swarm leave` here ends that."
        return type(refusal)(refusal.message, hint=f"{refusal.hint}\n{undo}".strip())
    return Unavailable(
        "Timeout was reached before node joined. The attempt to join the swarm will continue in the "
        "background.",
        hint=f"Use `swarmnet info` to see how far it is. Last: {member.last_error or 'no answer'}",
    )


async def _tell_nobody() -> None:
    """Outside of a swarm there is nobody to tell of images."""


def _without_store() -> FailedPrecondition:
    return FailedPrecondition(
        "this host has no cluster store", hint="In a swarm, tasks come and go with their service."
    )


def _has_entries(folder: Path) -> bool:
    return folder.is_dir() and any(folder.iterdir())
