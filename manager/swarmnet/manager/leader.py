"""The leader's work: all control loops, started and stopped together."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, Protocol

import structlog

from swarmnet.core.errors import NotLeader
from swarmnet.core.schema import ENDPOINT_KINDS
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.daemon.tracing import TRACING
from swarmnet.manager.cluster import cluster_version, contact, root_rotation
from swarmnet.manager.cluster.role_manager import RoleManager
from swarmnet.manager.dispatcher.service import DispatcherService
from swarmnet.manager.loops.loop import Loop
from swarmnet.manager.migrations.task_attachments import may_sign
from swarmnet.manager.network import endpoint_keys, keymanager, mtu
from swarmnet.manager.network.endpoint_keys import EndpointKeys
from swarmnet.manager.orchestrator import allocator, orchestrator, reaper, scheduler
from swarmnet.manager.orchestrator.orchestrator import Orchestrator
from swarmnet.manager.store import Store

log = structlog.get_logger()

_RESTART_PAUSE_S: Final = 0.5


class Runner(Protocol):
    """A control loop that runs while this manager is the leader."""

    @property
    def name(self) -> str: ...
    async def run(self) -> None: ...


class Leader:
    """The set of all control loops. It is started when this manager becomes the leader, and can be restarted.

    A loop that ends, by an error or because another manager seems to lead, is restarted after a pause. Only
    `stop` ends the loops.
    """

    def __init__(
        self,
        store: Store,
        dispatcher: DispatcherService,
        roles: RoleManager,
        versions: cluster_version.VersionMonitor,
        clock: Callable[[], float] = time.time,
        *,
        callers: root_rotation.Callers,
        managers: contact.Managers,
    ) -> None:
        self._callers, self._managers = callers, managers
        self._roles = roles
        self._versions = versions
        self._store = store
        self._dispatcher = dispatcher
        self._clock = clock
        self._running: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        if not self._running:
            log.info("leading", loops="started")
            self._running = [
                asyncio.create_task(keep_running(runner), name=runner.name) for runner in self._runners()
            ]

    async def stop(self) -> None:
        """Stop all loops and close the workers' sessions, so that the workers look for the new leader."""
        running, self._running = self._running, []
        await cancel_and_wait(*running)
        self._dispatcher.acks.on_change = lambda: None  # release the key manager and its memory
        if running:
            log.info("no longer leading", loops="stopped")
        self._dispatcher.close_sessions(
            NotLeader("this manager no longer leads", hint="Connect to another manager.")
        )

    def _runners(self) -> Iterable[Runner]:
        keys = keymanager.KeyManager(self._dispatcher.acks)
        key_loop = Loop(
            "keymanager", self._store, (*keymanager.KINDS, *ENDPOINT_KINDS), keys.plan, self._clock
        )
        self._dispatcher.acks.on_change = key_loop.wake
        rotate_root = partial(root_rotation.plan, callers=self._callers)
        orchestrate = Orchestrator(self._dispatcher.unreported, self._dispatcher.roll_call.missing).plan
        planned = (
            Loop("orchestrator", self._store, orchestrator.KINDS, orchestrate, self._clock),
            Loop("allocator", self._store, allocator.KINDS, allocator.Allocator().plan, self._clock),
            Loop("scheduler", self._store, scheduler.KINDS, scheduler.Scheduler().plan, self._clock),
            Loop("reaper", self._store, reaper.KINDS, reaper.Reaper().plan, self._clock),
            Loop("endpoint keys", self._store, endpoint_keys.KINDS, EndpointKeys(may_sign).plan, self._clock),
            Loop(
                "network MTU", self._store, (*mtu.KINDS, *ENDPOINT_KINDS), mtu.NetworkMtus().plan, self._clock
            ),
            Loop("root rotation", self._store, root_rotation.KINDS, rotate_root, self._clock),
            Loop("cluster version", self._store, cluster_version.KINDS, self._versions.plan, self._clock),
        )
        manager_states = Loop(
            "manager states", self._store, (), contact.ManagerStates(self._managers).plan, self._clock
        )
        return (*planned, key_loop, self._roles, *self._dispatcher.begin(), manager_states, *self._optional())

    def _optional(self) -> Iterator[Runner]:
        if TRACING.tracer is not None:
            from swarmnet.manager.network.rotation_spans import RotationSpans

            yield RotationSpans(self._store, TRACING.tracer)


async def keep_running(runner: Runner, pause_s: float = _RESTART_PAUSE_S) -> None:
    """Run a control loop, and restart it after `pause_s` whenever it ends or fails, until cancelled."""
    while True:
        try:
            await runner.run()
            log.warning("control loop ended; starting it again", loop=runner.name, pause_s=pause_s)
        except Exception:
            log.exception("control loop failed; starting it again", loop=runner.name, pause_s=pause_s)
        await asyncio.sleep(pause_s)
