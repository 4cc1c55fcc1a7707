"""Keeps a snapshot of the swarm current, and asks for no more than it takes.

The watch says what changed, and that is listed again. How Raft and the nodes are no watch tells: they are
asked now and then. What takes the managers long is asked less often, and nothing while nobody looks.
"""

from __future__ import annotations

import asyncio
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

_RAFT_S: Final = 2.0
_TUNNELS_S: Final = 4.0
_CHANGES_S: Final = 0.2
_ROTATION_S: Final = 0.5
"""The pause while keys rotate: the watch does not tell which nodes a rotation waits for."""
_IDLE: Final = 10
_LONGEST_PAUSE_S: Final = 10.0
"""The longest pause after an answer. Else the pause is _IDLE times as long as the answer took, but a node may
just be gone."""
_HEALTH_S: Final = 15.0
"""Workers write to their disks to tell their health, so they are seldom asked."""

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
"""What to list again after a change of each kind of object."""


class Reader:
    """Event loop only."""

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
        self._changed = asyncio.Event()
        self._rotated = asyncio.Event()
        self._watched = asyncio.Event()

    def watched(self, anybody: bool) -> None:
        """Tells whether somebody looks: nothing is shown to nobody."""
        if anybody:
            self._watched.set()
            self._show_it()
        else:
            self._watched.clear()

    async def tail(self, task: str) -> Tail | None:
        """What the task whose id begins with `task` wrote last; None unless the snapshot has exactly one."""
        ids = [each.meta.id for each in self._snapshot.tasks if each.meta.id.startswith(task)]
        return await tail(self._client, ids[0]) if task and len(ids) == 1 else None

    async def run(self) -> None:
        """Keeps the snapshot current. Never returns."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow())
            group.create_task(self._list_changed())
            group.create_task(self._look_at_raft())
            group.create_task(self._look_at_tunnels())
            group.create_task(self._look_at_health())

    async def _follow(self) -> None:
        while True:
            await self._try("watch", self._watch())
            self._change(_EVERYTHING)
            await asyncio.sleep(_CHANGES_S)

    async def _watch(self) -> None:
        kinds = [control.ObjectKind.Value(f"OBJECT_KIND_{name.upper()}") for name in _CHANGES]
        try:
            async for event in self._client.watch(*kinds):
                kind = event.WhichOneof("object")
                if kind == "event" and event.event.action == "refuse":
                    self._refused_calls += event.event.count
                self._change(_CHANGES[kind] if kind else _EVERYTHING)
                self._errors.pop("watch", None)
        except MissedChanges:
            return

    def _change(self, parts: frozenset[str] | set[str]) -> None:
        if parts:
            self._stale |= parts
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
            await self._ask("lists", self._list, _CHANGES_S)

    async def _list(self) -> None:
        parts, self._stale = self._stale, set()
        try:
            answers = await asyncio.gather(*map(self._listed, parts))
        except SwarmnetError:
            self._change(parts)
            raise
        listed: dict[str, Any] = dict(zip(parts, answers, strict=True))
        if "keys" in listed:
            self._rotated.set()
        tasks = listed.pop("tasks", self._snapshot.tasks)
        if tasks is not self._snapshot.tasks:
            self._restarts.add(tasks)
        swarm = replace(self._snapshot.swarm, **listed)
        self._snapshot = replace(self._snapshot, swarm=swarm, tasks=tasks)

    async def _listed(self, part: str) -> object:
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

    async def _look_at_raft(self) -> None:
        while True:
            await self._ask("raft", self._ask_raft, _RAFT_S)

    async def _ask_raft(self) -> None:
        raft = await self._client.GetRaftStatus(control.GetRaftStatusRequest())
        self._snapshot = replace(self._snapshot, swarm=replace(self._snapshot.swarm, raft=raft))

    async def _look_at_tunnels(self) -> None:
        while True:
            self._rotated.clear()
            await self._ask("encryption", self._ask_encryption, _ROTATION_S)
            try:
                async with asyncio.timeout(_TUNNELS_S):
                    await self._rotated.wait()
            except TimeoutError:
                pass

    async def _look_at_health(self) -> None:
        """It takes two readings to know how busy a host's CPUs are, so the second one follows soon."""
        while True:
            await self._ask("health", self._ask_health, _HEALTH_S if self._snapshot.health else _RAFT_S)

    async def _ask_encryption(self) -> None:
        """Asks for the sums of all networks, and for the single tunnels only where the sums are not as they
        should be."""
        encryption = await self._client.GetEncryption(control.GetEncryptionRequest(summed=True))
        if unclear := incomplete_networks(self._snapshot.swarm.keys, encryption):
            details = await self._client.GetEncryption(control.GetEncryptionRequest(networks=unclear))
            encryption = with_details(encryption, details, unclear)
        self._snapshot = replace(self._snapshot, encryption=encryption)
        self._history.add(self._clock(), gauges.read(self._snapshot, self._refused_calls))

    async def _ask_health(self) -> None:
        found = await self._client.GetHealth(control.GetHealthRequest())
        self._snapshot = replace(self._snapshot, health=found, health_before=self._snapshot.health)
        self._change({"services"})  # no watch tells their hints

    async def _try(self, what: str, asked: Awaitable[None]) -> None:
        """Waits for an answer, and shows what came of it, be it an error."""
        try:
            await asked
            self._errors.pop(what, None)
        except SwarmnetError as error:
            self._errors[what] = error
        self._snapshot = replace(self._snapshot, errors=tuple(self._errors.values()))
        self._show_it()

    def _show_it(self) -> None:
        if self._watched.is_set():
            self._show(view(self._snapshot, self._history.gauges(), self._restarts, self._clock()))

    async def _ask(self, what: str, ask: Callable[[], Awaitable[None]], pause_s: float) -> None:
        """Asks once somebody looks, and then rests."""
        await self._watched.wait()
        began_s = time.monotonic()
        await self._try(what, ask())
        idle_s = min(_IDLE * (time.monotonic() - began_s), _LONGEST_PAUSE_S)
        await asyncio.sleep(max(pause_s, idle_s))
