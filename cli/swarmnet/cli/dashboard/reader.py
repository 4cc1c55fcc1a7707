"""Keeps the dashboard's snapshot of the swarm up to date with as few requests as possible.

A watch reports which kinds of objects changed, and those are listed again. Raft status and node health are
polled. Slow requests are made less often, and none is made while no browser is connected.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard import gauges
from swarmnet.cli.dashboard.restarts import Restarts
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.cli.dashboard.tail import Tail, tail
from swarmnet.cli.dashboard.tunnels import incomplete_networks, with_details
from swarmnet.cli.dashboard.view import View, view
from swarmnet.cli.output.durations import now_s
from swarmnet.client.client import Client
from swarmnet.client.read_only import ReadOnlyClient
from swarmnet.core.errors import MissedChanges, SwarmnetError
from swarmnet.core.network.rules.policy import Mode, mode_of
from swarmnet.core.orchestrator import service_egress

_RAFT_S: Final = 2.0
_SILENCE_S: Final = 5.0
"""Time without an answer from a manager that has a leader, after which the snapshot is old."""
_TUNNELS_S: Final = 4.0
_FLOWS_S: Final = 3.0
_FLOW_QUERIES_PER_S: Final = 100
"""For each network, the leader asks every worker."""
_CHANGES_S: Final = 0.2
_ROTATION_S: Final = 0.5
"""Polling interval during a key rotation. The watch does not report which nodes it is waiting for."""
_IDLE: Final = 10
_LONGEST_PAUSE_S: Final = 10.0
"""Upper limit of the pause after a request, which is otherwise _IDLE times the request's duration. A request
may be slow only because a node is down.
"""
_HEALTH_S: Final = 15.0
"""Polling interval for health. It is long because each health check writes to the worker's disk."""

_EVERYTHING: Final = frozenset({"cluster", "nodes", "networks", "services", "tasks", "keys"})
_CHANGES: Final = {
    "cluster": {"cluster"},
    "node": {"nodes", "keys"},
    "network": {"networks"},
    "service": {"services"},
    "task": {"tasks", "services", "keys"},
    "key_scope": {"keys"},
    "event": set(),
}
"""The lists to reload after a change to each kind of object."""


class Reader:
    """Reads the swarm's state from the managers and passes views of it to `show`. Not thread-safe."""

    def __init__(
        self, client: Client, show: Callable[[View], object], clock: Callable[[], float] = now_s
    ) -> None:
        self._client = ReadOnlyClient(client)
        self._show = show
        self._clock = clock
        self._snapshot = Snapshot()
        self._errors: dict[str, SwarmnetError] = {}
        self._history = gauges.History()
        self._restarts = Restarts()
        self._refused_calls = 0
        self._stale = set(_EVERYTHING)
        self._heard_at = 0.0
        """When the last request was sent whose answer named a leader."""
        self._behind_since = 0.0
        """When the first change was reported that the snapshot lacks, or infinity."""
        self._stale_since = 0.0
        """Likewise, for the changes that no request in progress covers."""
        self._changed = asyncio.Event()
        self._rotated = asyncio.Event()
        self._watched = asyncio.Event()

    def watched(self, has_viewers: bool) -> None:
        """Record whether any browser is connected. Polling pauses while none is."""
        if has_viewers:
            self._watched.set()
            self._publish()
        else:
            self._watched.clear()

    async def tail(self, task: str) -> Tail | None:
        """Return the last log lines of the task with this ID prefix, or None unless exactly one matches."""
        ids = [each.meta.id for each in self._snapshot.tasks if each.meta.id.startswith(task)]
        return await tail(self._client, ids[0]) if task and len(ids) == 1 else None

    async def run(self) -> None:
        """Keep the snapshot up to date until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow())
            group.create_task(self._list_changed())
            group.create_task(self._poll_raft())
            group.create_task(self._poll_tunnels())
            group.create_task(self._poll_health())
            group.create_task(self._poll_flows())

    async def _follow(self) -> None:
        while True:
            await self._record_outcome("watch", self._watch())
            self._invalidate(_EVERYTHING)
            await asyncio.sleep(_CHANGES_S)

    async def _watch(self) -> None:
        kinds = [control.ObjectKind.Value(f"OBJECT_KIND_{name.upper()}") for name in _CHANGES]
        try:
            async for event in self._client.watch(*kinds):
                kind = event.WhichOneof("object")
                if kind == "event" and event.event.action == "refuse":
                    self._refused_calls += event.event.count
                self._invalidate(_CHANGES[kind] if kind else _EVERYTHING)
                self._errors.pop("watch", None)
        except MissedChanges:
            return

    def _invalidate(self, parts: frozenset[str] | set[str]) -> None:
        if parts:
            self._stale |= parts
            self._stale_since = min(self._stale_since, self._clock())
            self._behind_since = min(self._behind_since, self._stale_since)
            self._changed.set()

    async def _list_changed(self) -> None:
        while True:
            rotating = any(
                each.scope.phase != types.ROTATION_PHASE_STABLE for each in self._snapshot.swarm.keys
            )
            try:
                async with asyncio.timeout(_ROTATION_S if rotating else None):
                    await self._changed.wait()
            except TimeoutError:
                self._stale.add("keys")
            self._changed.clear()
            await self._poll_once("lists", self._list, _CHANGES_S)

    async def _list(self) -> None:
        parts, self._stale, self._stale_since = self._stale, set(), math.inf
        try:
            answers = await asyncio.gather(*map(self._fetch_list, parts))
        except SwarmnetError:
            self._invalidate(parts)
            raise
        listed: dict[str, Any] = dict(zip(parts, answers, strict=True))
        if "keys" in listed:
            self._rotated.set()
        tasks = listed.pop("tasks", self._snapshot.tasks)
        if tasks is not self._snapshot.tasks:
            self._restarts.add(tasks)
        swarm = replace(self._snapshot.swarm, **listed)
        self._snapshot = replace(self._snapshot, swarm=swarm, tasks=tasks)
        self._behind_since = self._stale_since

    async def _fetch_list(self, part: str) -> object:
        ask, every = self._client, control.ListRequest()
        match part:
            case "cluster":
                return (await ask.GetCluster(control.GetClusterRequest())).cluster
            case "nodes":
                return (await ask.ListNodes(control.ListNodesRequest())).nodes
            case "networks":
                return (await ask.ListNetworks(every)).networks
            case "services":
                return (await ask.ListServices(every)).services
            case "tasks":
                return (await ask.ListTasks(control.ListTasksRequest())).tasks
            case _:
                return (await ask.ListKeys(control.ListKeysRequest())).keys

    async def _poll_raft(self) -> None:
        while True:
            await self._watched.wait()
            await self._record_outcome("raft", self._fetch_raft())
            await asyncio.sleep(_RAFT_S)  # also after a slow answer, or the snapshot would expire

    async def _fetch_raft(self) -> None:
        asked_at = self._clock()
        raft = await self._client.GetRaftStatus(control.GetRaftStatusRequest())
        if raft.leader_id:
            self._heard_at = asked_at
        if any(_may_change_with_time(each.health) for each in self._snapshot.swarm.services):
            self._invalidate({"services"})
        self._snapshot = replace(self._snapshot, swarm=replace(self._snapshot.swarm, raft=raft))

    async def _poll_tunnels(self) -> None:
        while True:
            self._rotated.clear()
            await self._poll_once("encryption", self._fetch_encryption, _ROTATION_S)
            try:
                async with asyncio.timeout(_TUNNELS_S):
                    await self._rotated.wait()
            except TimeoutError:
                pass

    async def _poll_health(self) -> None:
        """Poll node health. CPU usage needs two samples, so the second is taken soon after the first."""
        while True:
            await self._poll_once(
                "health", self._fetch_health, _HEALTH_S if self._snapshot.health else _RAFT_S
            )

    async def _poll_flows(self) -> None:
        while True:
            queries = len(self._snapshot.flows) * len(self._snapshot.swarm.nodes)
            await self._poll_once("flows", self._fetch_flows, max(_FLOWS_S, queries / _FLOW_QUERIES_PER_S))

    async def _fetch_flows(self) -> None:
        with_egress = {
            id_
            for each in self._snapshot.swarm.services
            if service_egress.mode_of(each.service.spec) is not Mode.OFF
            for id_ in each.service.spec.networks
        }
        flows = {
            network.meta.id: await self._client.ListFlows(control.GetRequest(ref=network.meta.id))
            for network in self._snapshot.swarm.networks
            if mode_of(network.options) is not Mode.OFF or network.meta.id in with_egress
        }
        self._snapshot = replace(self._snapshot, flows=flows)

    async def _fetch_encryption(self) -> None:
        """Fetch tunnel totals for all networks, and individual tunnels only where the totals show gaps."""
        encryption = await self._client.GetEncryption(control.GetEncryptionRequest(summed=True))
        if incomplete := incomplete_networks(self._snapshot.swarm.keys, encryption):
            details = await self._client.GetEncryption(control.GetEncryptionRequest(networks=incomplete))
            encryption = with_details(encryption, details, incomplete)
        self._snapshot = replace(self._snapshot, encryption=encryption)
        self._history.add(self._clock(), gauges.read(self._snapshot, self._refused_calls))

    async def _fetch_health(self) -> None:
        found = await self._client.GetHealth(control.GetHealthRequest())
        self._snapshot = replace(self._snapshot, health=found, health_before=self._snapshot.health)
        self._invalidate({"services"})  # the watch does not report changes to service hints

    async def _record_outcome(self, what: str, request: Awaitable[None]) -> None:
        """Await a request, record or clear its error under `what`, and publish the view."""
        try:
            await request
            self._errors.pop(what, None)
        except SwarmnetError as error:
            self._errors[what] = error
        self._publish()

    def _publish(self) -> None:
        if self._watched.is_set():
            snapshot = replace(
                self._snapshot,
                errors=tuple(self._errors.values()),
                current_at=min(self._heard_at, self._behind_since),
                expires_at=min(self._heard_at, self._behind_since + _LONGEST_PAUSE_S) + _SILENCE_S,
            )
            self._show(view(snapshot, self._history.gauges(), self._restarts, self._clock()))

    async def _poll_once(self, what: str, ask: Callable[[], Awaitable[None]], pause_s: float) -> None:
        """Wait for a viewer, make the request, and then pause for at least `pause_s`."""
        await self._watched.wait()
        began_s = time.monotonic()
        await self._record_outcome(what, ask())
        idle_s = min(_IDLE * (time.monotonic() - began_s), _LONGEST_PAUSE_S)
        await asyncio.sleep(max(pause_s, idle_s))


def _may_change_with_time(health: control.ServiceHealth) -> bool:
    """Report whether the verdict may soon change without an event on the watch."""
    return health.crash_loop or health.state == control.ServiceHealth.STATE_STARTING
