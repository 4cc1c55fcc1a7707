"""A worker without managers: its networks are in a key-value store that it shares with other hosts.

What managers would assign, the store and this host's own endpoints say; agent, data path, executors and
resolvers are those of swarm mode.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from importlib.metadata import version
from typing import Any, Final, Protocol

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import ImagesQuestion, NodeImages
from swarmnet.core.errors import FailedPrecondition, ResourceExhausted
from swarmnet.core.network.kvstore.assignment import assignment
from swarmnet.worker import saved_state
from swarmnet.worker.agent import Agent
from swarmnet.worker.config import Config
from swarmnet.worker.membership import Datapath
from swarmnet.worker.memory import Sweeper
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.dns.upstream import Outside
from swarmnet.worker.network.esp_watch import EspWatch
from swarmnet.worker.network.firewall import firewall_watch
from swarmnet.worker.network.kvstore.endpoint_source import StoreRumours
from swarmnet.worker.network.kvstore.keyring import Keyring
from swarmnet.worker.network.kvstore.local_endpoints import PAUSE_S, LocalEndpoints
from swarmnet.worker.network.kvstore.presence import Presence
from swarmnet.worker.network.kvstore.reaper import Reaper
from swarmnet.worker.network.kvstore.registry import Registry
from swarmnet.worker.network.kvstore.service import StoreModeService
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.store import KeyValueStore
from swarmnet.worker.orchestrator.attachments import Attachments
from swarmnet.worker.orchestrator.executors import make_executors
from swarmnet.worker.orchestrator.external_processes import Unmanaged

log = structlog.get_logger()

_GATHER_S: Final = 0.01
"""An endpoint is two changes, a round trip to the store apart: its name, then its address."""


class SharedDatapath(Datapath, Protocol):
    """One that can also connect processes which are there already."""

    async def adopt_namespace(self, task_id: str, pid: int) -> None: ...
    def is_adopted(self, task_id: str, pid: int) -> bool: ...


class SharedMember:
    """`failed` fails when a part does: the process had better be started anew, and traffic goes on."""

    def __init__(
        self, config: Config, address: StoreAddress, store: KeyValueStore, datapath: SharedDatapath
    ) -> None:
        self._address, self._store, self._datapath = address, store, datapath
        folder = config.state_dir / "cluster-store"
        folder.mkdir(mode=0o700, exist_ok=True)
        self.registry = Registry(store, address.prefix, folder / "memory", self._store_changed)
        self.registry.load()
        self._presence = Presence(self.registry, store, _described(config), address.ttl_s)
        self.endpoints = LocalEndpoints(self.registry, self._assign, self._is_held, self.check)
        self._executors = make_executors(config, self._task_changed)
        self._tasks = Unmanaged(self._executors, self._pid_of, self._task_changed)
        self._resolvers = Resolvers(datapath.run_in_sandbox, Outside(config.resolv_conf), config.names)
        self._agent = Agent(
            config.data_path,
            datapath,
            StoreRumours(self.registry),
            self._tasks,
            self._report,
            memory=config.endpoints,
            retired=config.retired_epochs,
            encap=config.data_path_udp,
            name=self._resolvers.serve,
            dropped=Sweeper().soon,
        )
        datapath.on_soft_limit = self._agent.wake
        datapath.on_flush = self._agent.mend
        self._keyring = Keyring(self.registry, config.cluster_store_keys, lambda: self._presence.lease)
        self.desk = StoreModeService(
            self.registry, self.endpoints, self._keyring, self, _why_plain(config, address)
        )
        self._attachments = Attachments(
            config.state_dir,
            self._ask,
            self._tasks.statuses,
            self._executors.read_container,
            self._executors.until_left,
        )
        self._esp = EspWatch(datapath.start, self._agent.wake)
        self._parts = (self.registry, self._presence, self._keyring, self._agent)
        self._changed_event = asyncio.Event()
        self._jobs: list[asyncio.Task[None]] = []
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Take over what a predecessor left, whether the store can be reached or not."""
        await self._esp.begin()
        await self._datapath.prepare_egress()
        await self._resolvers.resume()
        await self._executors.adopt()
        self.endpoints.resume(self._is_alive)
        self._assign()
        works = (
            self.registry.watch(),
            self.registry.remember(),
            self._presence.run(),
            self.endpoints.run(),
            self._keyring.run(),
            self._agent.run(),
            self._esp.run(),
            Reaper(self.registry).run(),
            self._follow_store(),
            saved_state.watch(self._agent.replace_keys),
            firewall_watch.watch(self._agent.mend),
        )
        self._jobs = [asyncio.create_task(self._supervised(work)) for work in works]
        log.info("worker active", host=self.registry.host_id, cluster_store=str(self._address))

    async def stop(self) -> None:
        """Let go: tasks run on, traffic flows, and other hosts see the lease run out."""
        for job in self._jobs:
            job.cancel()
        await asyncio.gather(*self._jobs, return_exceptions=True)
        await self._attachments.close()
        await self._resolvers.close()
        self._tasks.close()
        await self._executors.close()
        await self._datapath.close()
        await self._store.close()

    async def manage_images(self, question: ImagesQuestion) -> NodeImages:
        return await self._executors.image_service.manage(question)

    def info(self) -> local.LocalInfo:
        return local.LocalInfo(
            role=types.ROLE_WORKER,
            state="inactive",
            error=next(filter(None, (each.last_error for each in self._parts)), ""),
            version=version("swarmnet"),
            running_tasks=len(self.endpoints.by_task),
            cluster_store=str(self._address),
        )

    async def adopt_namespace(self, task_id: str, pid: int) -> None:
        await self._datapath.adopt_namespace(task_id, pid)

    def check(self, network: types.Network) -> None:
        """FailedPrecondition if this host cannot have the network, or has no place in the store."""
        self._presence.check()
        if network.encrypted and not self._esp.capability.esp:
            raise FailedPrecondition(
                f"this host cannot have encrypted networks: {self._esp.capability.reason}",
                hint="Run it on another host, or without --opt encrypted.",
            )

    def attach(self, request: local.AttachRequest, request_id: str) -> AsyncGenerator[local.AttachEvent]:
        return self._attachments.run(request, request_id)

    def _store_changed(self) -> None:
        self._changed_event.set()
        self.endpoints.wake()
        self._keyring.wake()

    async def _follow_store(self) -> None:
        """Carries out changes of the store at once, those that follow closely together. Never returns."""
        while True:
            await self._changed_event.wait()
            await asyncio.sleep(_GATHER_S)
            self._changed_event.clear()
            with suppress(ResourceExhausted):  # it is tried again
                await self.registry.save()  # else a next process without the store takes it out of the kernel
            self._assign()
            await asyncio.sleep(PAUSE_S)

    def _assign(self) -> None:
        """Have the agent carry out what is to be now. Before this host has an index there is nothing."""
        if not (host := self._presence.host).index:
            return
        places = self.endpoints.by_task.values()
        on = {place.network_id for each in places for place in each.task.attachments}
        wanted = assignment(self.registry.picture, host, places, self._keyring.of(sorted(on)))
        self._agent.assign(wanted)
        self._executors.show_networks(frozenset(each.network.name for each in wanted.networks))
        self._attachments.assigned(each for each in wanted.tasks if not self._pid_of(each.task.meta.id))

    def _report(self, statuses: Mapping[str, dispatcher.TaskStatus], keys: dispatcher.KeyReport) -> None:
        self._presence.report(keys.scopes)
        self.endpoints.note(statuses)

    def _task_changed(self) -> None:
        self._attachments.note()
        self._agent.wake()

    async def _ask(self, ask: Callable[[Any], Awaitable[Any]]) -> Any:
        """What managers would be asked, the desk of this host answers."""
        return await ask(self.desk)

    async def _supervised(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except Exception as error:
            log.exception("worker failed")
            if not self.failed.done():
                self.failed.set_exception(error)

    def _pid_of(self, task_id: str) -> int:
        found = self.endpoints.by_task.get(task_id)
        return found.pid if found is not None else 0

    def _is_alive(self, endpoint: shared.SharedEndpoint) -> bool:
        task_id = endpoint.task.meta.id
        if endpoint.pid:
            return self._datapath.is_adopted(task_id, endpoint.pid)
        return self._executors.is_alive(task_id)

    def _is_held(self, task_id: str) -> bool:
        return self._datapath.sandbox_namespace(task_id).exists()


def _described(config: Config) -> shared.SharedHost:
    return shared.SharedHost(
        hostname=config.hostname,
        data_path_address=config.data_path_advertise,
        data_path_udp=config.data_path_udp,
    )


def _why_plain(config: Config, address: StoreAddress) -> str:
    """Why networks cannot be encrypted here; empty if they can."""
    if not address.proves_itself:
        return "it is not reached over TLS with a client certificate"
    return "" if config.cluster_store_keys else "--cluster-store-keys is not given"
