"""A cache of the swarm's state, fed by watches, that checks each change as it arrives.

All managers are watched, because a partitioned one keeps its stream open but sends nothing. They send the
same changes, so duplicates are skipped.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, Final

from tests.soak.journal import Check, Journal
from tests.soak.judge import BYSTANDER, Outages, cause, was_stopped

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.ids import SHORT_ID_LENGTH

_KINDS: Final = {
    "node": control.OBJECT_KIND_NODE,
    "service": control.OBJECT_KIND_SERVICE,
    "task": control.OBJECT_KIND_TASK,
    "key_scope": control.OBJECT_KIND_KEY_SCOPE,
}
_RETRY_S: Final = 0.3
_NEVER: Final = -1e9
_STATE: Final = len("TASK_STATE_")


class StateCache:
    """The swarm's nodes, services, tasks and key scopes by ID. Use `until` to read several consistently."""

    def __init__(self, sockets: list[str], journal: Journal, outages: Outages) -> None:
        self._sockets = sockets
        self._journal = journal
        self._outages = outages
        self._changed = threading.Condition()
        self._tables: dict[str, dict[str, Any]] = {name: {} for name in _KINDS}
        self._seen = 0
        self._lost_at: dict[str, float] = defaultdict(lambda: _NEVER)
        self._wrongly_lost: set[str] = set()
        """The nodes that were last marked down without an outage."""
        self.full_disks = Outages()
        self.rejected: set[tuple[str, int]] = set()
        """The (service ID, spec version) of the tasks that a full disk or a killed worker failed to start."""
        self.losses = 0
        """The number of times a node was marked down."""
        self.checking = True
        """Set to False to stop checking changes, as during teardown."""

    @property
    def nodes(self) -> dict[str, types.Node]:
        return self._tables["node"]

    @property
    def services(self) -> dict[str, types.Service]:
        return self._tables["service"]

    @property
    def tasks(self) -> dict[str, types.Task]:
        return self._tables["task"]

    @property
    def scopes(self) -> dict[str, types.KeyScope]:
        return self._tables["key_scope"]

    def begin(self) -> None:
        """Load the current state, then follow changes in the background."""
        with BlockingClient(self._sockets) as client:
            watch = client.watch(*_KINDS.values())
            begun = next(watch)
            self._seen = begun.index
            listings: dict[str, Iterable[Any]] = {
                "node": [view.node for view in client.ListNodes(control.ListNodesRequest()).nodes],
                "service": [v.service for v in client.ListServices(control.ListRequest()).services],
                "task": client.ListTasks(control.ListTasksRequest()).tasks,
                "key_scope": [view.scope for view in client.ListKeys(control.ListKeysRequest()).keys],
            }
            watch.close()
        for name, objects in listings.items():
            self._tables[name].update({each.meta.id: each for each in objects})
        for socket in self._sockets:
            threading.Thread(target=self._follow, args=(socket,), daemon=True).start()

    def until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Wait until `condition` is true, and report whether that happened before the timeout."""
        with self._changed:
            return bool(self._changed.wait_for(condition, timeout_s))

    def node(self, hostname: str) -> types.Node | None:
        return next((each for each in list(self.nodes.values()) if each.hostname == hostname), None)

    def service(self, name: str) -> types.Service | None:
        return next((each for each in list(self.services.values()) if each.spec.name == name), None)

    def tasks_of(self, service_id: str) -> list[types.Task]:
        return [each for each in list(self.tasks.values()) if each.service_id == service_id]

    # Watches

    def _follow(self, socket: str) -> None:
        while True:
            with BlockingClient([socket]) as client:
                try:
                    self._consume_watch(client)
                except SwarmnetError as error:
                    if error.reason == "MISSED_CHANGES":
                        self._journal.note(f"a watch at {socket} missed changes")
            time.sleep(_RETRY_S)

    def _consume_watch(self, client: BlockingClient) -> None:
        commit: list[control.WatchEvent] = []
        for event in client.watch(*_KINDS.values(), after=self._seen):
            if event.WhichOneof("object") is not None:
                commit.append(event)
            if event.index:
                with self._changed:
                    if event.index > self._seen:
                        self._seen = event.index
                        for change in commit:
                            self._apply(change)
                        self._changed.notify_all()
                commit = []

    def _apply(self, event: control.WatchEvent) -> None:
        kind = event.WhichOneof("object")
        assert kind is not None
        new = getattr(event, kind)
        table = self._tables[kind]
        old = table.get(new.meta.id)
        if event.action == control.WatchEvent.REMOVED:
            table.pop(new.meta.id, None)
            return
        if old is not None and old.meta.version >= new.meta.version:
            return  # already included in the initial listing
        table[new.meta.id] = new
        if kind == "node" and old is not None and old.state != new.state:
            self._check_node(new)
        if kind == "task":
            self._check_task(old, new)

    # Checks

    def _check_node(self, node: types.Node) -> None:
        state = types.NodeState.Name(node.state).removeprefix("NODE_STATE_").lower()
        now_s = self._journal.note(f"{node.hostname} is {state} {node.message}".strip(), node.hostname).at_s
        if node.state != types.NODE_STATE_DOWN:
            return
        self._lost_at[node.meta.id] = now_s
        self.losses += 1
        self._wrongly_lost.discard(node.meta.id)
        if self.checking and not self._outages.explain(node.hostname, now_s):
            self._wrongly_lost.add(node.meta.id)
            self._journal.fault(Check.DOWN, f"{node.hostname}: {node.message}", node.hostname)

    def _check_task(self, old: types.Task | None, new: types.Task) -> None:
        node, service = self.nodes.get(new.node_id), self.services.get(new.service_id)
        host = node.hostname if node is not None else "no node"
        title = f"{new.spec.name}.{new.slot or host} ({new.meta.id[:SHORT_ID_LENGTH]})"
        subjects = (host, new.spec.name)
        if old is None or (old.state, old.desired_state) != (new.state, new.desired_state):
            self._journal.note(f"{title} on {host}: {_states(new)} {new.message}".strip(), *subjects)
        if old is None or not was_stopped(old, new) or not self.checking:
            return
        now_s = self._journal.now_s()
        why = cause(new, service, node, now_s - self._lost_at[new.node_id])
        is_bystander = (
            service is not None and new.spec.name == BYSTANDER and old.state == types.TASK_STATE_RUNNING
        )
        if is_bystander and (not why or new.node_id in self._wrongly_lost):
            self._journal.fault(Check.BYSTANDER, f"{title}: {_states(new)} {new.message}", *subjects)
        if why:
            return
        if old.state < types.TASK_STATE_RUNNING and self.full_disks.recently_affected(host, now_s):
            self.rejected.add((new.service_id, new.spec_version))
            self._journal.record_action("tasks that could not start on a full disk", title, *subjects)
        elif old.state < types.TASK_STATE_RUNNING and self._outages.recently_affected(host, now_s):
            self.rejected.add((new.service_id, new.spec_version))
            self._journal.record_action(
                "tasks lost whose worker was killed while it started them", title, *subjects
            )
        else:
            self._journal.fault(Check.REPLACED, f"{title} on {host}: {_states(new)} {new.message}", *subjects)


def _states(task: types.Task) -> str:
    state, wanted = (types.TaskState.Name(each)[_STATE:].lower() for each in (task.state, task.desired_state))
    return state if wanted == "running" else f"{state}, desired {wanted}"
