"""The results of a search for a task's data, and the wording of its waits."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.homes import SlotName
from swarmnet.core.orchestrator.storage import accept_command
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.text.lists import first_few

_MAX_LISTED: Final = 8


class Found(NamedTuple):
    """The nodes that have a task's data. If `is_required`, the task waits rather than start elsewhere."""

    nodes: Sequence[types.Node]
    is_required: bool


class Fresh(NamedTuple):
    """The task has no data yet. It must keep off the nodes in `avoid`, for the reason in `advice`."""

    avoid: frozenset[str] = frozenset()
    advice: str = ""


class Blocked(NamedTuple):
    """The task must not start. Unless `choices` is None, an operator may choose one, or an empty volume."""

    reason: str
    choices: Sequence[Copy] | None = None
    until: float | None = None
    """The time at which to look again, even if no copy has changed."""


def list_nodes(nodes: Iterable[types.Node]) -> str:
    names = sorted({each.meta.id: each.hostname for each in nodes}.values())
    return first_few(names, _MAX_LISTED)


def await_reports(slot: SlotName, nodes: Iterable[types.Node], copies: Sequence[Copy]) -> Blocked:
    reason = (
        f"the swarm was recovered, and {list_nodes(nodes)} may have newer data. The slot waits until "
        "those nodes have connected or are removed"
    )
    return Blocked(f"{reason}. Or {_choice(slot, copies)}" if copies else reason, copies or None)


def await_choice(slot: SlotName, copies: Sequence[Copy]) -> Blocked:
    return Blocked(f"cannot tell which copy of its volume is current: {_choice(slot, copies)}", copies)


def await_volume(slot: SlotName, gone: Copy, others: Sequence[Copy]) -> Blocked:
    """Return the wait of a stateful slot whose volume has vanished. `others` are unused copies of it."""
    node_id = gone.node.meta.id
    command = accept_command(task_name(*slot, node_id), gone.name, node_id)
    reason = (
        f"volume {gone.name} is gone from node {gone.node.hostname}. Mount its disk, or restore it there. To "
        f"start with an empty one, run `{command}`"
    )
    return Blocked(f"{reason}. Or {_choice(slot, others)}" if others else reason, [gone, *others])


def await_lost(slot: SlotName, name: str, copies: Sequence[Copy]) -> Blocked:
    reason = (
        f"the node that had volume {name} was removed. Restore a copy on another node, and run "
        f"`{choose_command(slot, name)}`. To start without the data, add --empty"
    )
    others = f". There are copies on {list_nodes(copy.node for copy in copies)}" if copies else ""
    return Blocked(reason + others, copies)


def choose_command(slot: SlotName, source: str) -> str:
    return shlex.join(["swarmnet", "volume", "choose", "--node", "NODE", source, str(slot)])


def await_restore(slot: SlotName, copy: Copy) -> Blocked:
    node_id = copy.node.meta.id
    command = shlex.join(
        ["swarmnet", "volume", "choose", "--node", node_id, copy.name, task_name(*slot, node_id)]
    )
    return Blocked(
        f"volume {copy.name} on node {copy.node.hostname} has new files. Once complete, run `{command}`",
        [copy],
    )


def _choice(slot: SlotName, copies: Sequence[Copy]) -> str:
    names = sorted({copy.name for copy in copies})
    places = (f"{name} on {list_nodes(copy.node for copy in copies if copy.name == name)}" for name in names)
    command = choose_command(slot, "VOLUME" if names[1:] else names[0])
    return f"choose among {' and '.join(places)} with `{command}`"
