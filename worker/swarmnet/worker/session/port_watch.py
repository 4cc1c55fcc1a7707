"""Tells operators of running tasks that publish a port and do not listen on it: nobody else would.

A hint is for people. It is in no task's state, comes some seconds after the task, and goes once it listens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.network.interface import SandboxRunner
from swarmnet.worker.network.netlink.listeners import Listener, listeners

log = structlog.get_logger()

_LOOK_S: Final = 5.0
START_S: Final = 10.0
"""A task has so long to begin to listen."""
AGAIN_S: Final = 60.0
"""How often a task is looked at that listens; others at every look."""
_PROTOCOLS: Final = {types.PORT_PROTOCOL_TCP: "tcp", types.PORT_PROTOCOL_UDP: "udp"}
_NAMED_PORTS: Final = 3


class PortWatch:
    """`statuses` are those of this node's tasks, `changed` is called when a hint has."""

    def __init__(
        self,
        sandboxes: SandboxRunner,
        statuses: Callable[[], Mapping[str, dispatcher.TaskStatus]],
        changed: Callable[[], None],
    ) -> None:
        self._sandboxes, self._statuses, self._changed = sandboxes, statuses, changed
        self._assignment = dispatcher.Assignment()
        self._due: dict[str, float] = {}
        self._hints: dict[str, str] = {}
        self._error = ""

    def assigned(self, assignment: dispatcher.Assignment) -> None:
        """The newest."""
        self._assignment = assignment

    def hinted(self, statuses: Mapping[str, dispatcher.TaskStatus]) -> Mapping[str, dispatcher.TaskStatus]:
        """The statuses, with hints for tasks that run."""
        return {**statuses, **{id_: _with(statuses[id_], hint) for id_, hint in self._of(statuses)}}

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_S)
            await self.look(asyncio.get_running_loop().time())

    async def look(self, now: float) -> None:
        """Looks at the tasks whose turn it is."""
        published, statuses = published_ports(self._assignment), self._statuses()
        running = [each for each in published if _runs(statuses.get(each))]
        self._due = {each: self._due.get(each, now + START_S) for each in running}
        hints = {each: self._hints[each] for each in running if each in self._hints}
        for task_id in (each for each in running if self._due[each] <= now):
            hints[task_id] = await self._ask(task_id, published[task_id])
            self._due[task_id] = now if hints[task_id] else now + AGAIN_S
        hints = {task_id: hint for task_id, hint in hints.items() if hint}
        if hints != self._hints:
            self._hints = hints
            self._changed()

    def _of(self, statuses: Mapping[str, dispatcher.TaskStatus]) -> Iterator[tuple[str, str]]:
        return ((id_, hint) for id_, hint in self._hints.items() if _runs(statuses.get(id_)))

    async def _ask(self, task_id: str, ports: Sequence[types.PublishedPort]) -> str:
        """The task's hint; empty where the kernel cannot tell, and for a task that has just gone."""
        protocols = {_PROTOCOLS[each.protocol] for each in ports}
        try:
            return hint_of(
                ports, await self._sandboxes.run_in_sandbox(task_id, partial(listeners, protocols))
            )
        except OSError as error:
            if str(error) != self._error:
                self._error = str(error)
                log.info("not known whether a task listens", task=task_id, error=self._error)
            return ""


def published_ports(assignment: dispatcher.Assignment) -> dict[str, tuple[types.PublishedPort, ...]]:
    """The published ports by task id. The mesh's change while the task runs: its own spec may have old
    ones."""
    mesh = {
        service.id: service.ports
        for assigned in assignment.networks
        if assigned.network.ingress
        for service in assigned.services
    }
    published = {}
    for task in (each.task for each in assignment.tasks):
        own = (port for port in task.spec.endpoint.ports if port.mode == types.PUBLISH_MODE_HOST)
        if ports := (*own, *mesh.get(task.service_id, ())):
            published[task.meta.id] = ports
    return published


def hint_of(ports: Iterable[types.PublishedPort], listeners: Collection[Listener]) -> str:
    """Why nobody outside of the task is answered at published ports of it; empty if all are.

    Ports in a row are opened when they are needed, as passive FTP does it: of these it is enough that the
    task listens on any published one.
    """
    wanted = {(_PROTOCOLS[each.protocol], each.target) for each in ports}
    answered = {(each.protocol, each.port) for each in listeners if not each.is_loopback}
    near = {(each.protocol, each.port) for each in listeners} & wanted - answered
    missing = sorted(wanted - answered - near)
    if wanted & answered:
        missing = [each for each in missing if not _is_in_row(each, wanted)]
    if near:
        return f"{_named(sorted(near))}, which it publishes, listens on 127.0.0.1 only, not on 0.0.0.0"
    return f"nothing listens on {_named(missing)}, which it publishes" if missing else ""


def _is_in_row(port: tuple[str, int], wanted: Collection[tuple[str, int]]) -> bool:
    protocol, number = port
    return (protocol, number - 1) in wanted or (protocol, number + 1) in wanted


def _named(ports: Collection[tuple[str, int]]) -> str:
    """`port 80`, `port 53/udp`."""
    names = [str(number) + ("" if protocol == "tcp" else f"/{protocol}") for protocol, number in ports]
    more = f" and {len(names) - _NAMED_PORTS} more" if len(names) > _NAMED_PORTS else ""
    return f"port{'s' if names[1:] else ''} {', '.join(names[:_NAMED_PORTS])}{more}"


def _runs(status: dispatcher.TaskStatus | None) -> bool:
    return status is not None and status.state == types.TASK_STATE_RUNNING


def _with(status: dispatcher.TaskStatus, hint: str) -> dispatcher.TaskStatus:
    hinted = dispatcher.TaskStatus(hint=hint)
    hinted.MergeFrom(status)
    return hinted
