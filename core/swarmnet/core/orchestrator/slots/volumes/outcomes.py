"""The results of the search for a task's data, and the wording that its waits share."""

import shlex
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.machine import give_up_advice
from swarmnet.core.orchestrator.slots.nodes import is_lost
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import SlotName
from swarmnet.core.text.lists import first_few

_MAX_LISTED: Final = 8


class Found(NamedTuple):
    """The nodes that have a task's data, if any. If `is_required`, it waits rather than start elsewhere."""

    nodes: Sequence[types.Node] = ()
    is_required: bool = False
    avoid: frozenset[str] = frozenset()
    """The ids of the nodes that it must not take instead, for the reason in `advice`."""
    advice: str = ""


class Blocked(NamedTuple):
    """The task must not start. Unless `choices` is None, an operator may choose one, or an empty volume."""

    reason: str
    choices: Sequence[Copy] | None = None
    until: float | None = None
    """The time at which to look again, even if no copy has changed."""


def list_nodes(nodes: Iterable[types.Node]) -> str:
    return first_few(sorted({each.meta.id: each.hostname for each in nodes}.values()), _MAX_LISTED)


def choose_command(slot: SlotName | str, source: str, node_id: str = "NODE") -> str:
    return shlex.join(["swarmnet", "volume", "choose", "--node", node_id, source, str(slot)])


def moving_advice(slot: SlotName, source: str) -> str:
    return (
        f"To go on elsewhere, copy or restore the data there, and run `{choose_command(slot, source)}`. To "
        "start without it, add --empty"
    )


def describe_choice(slot: SlotName, copies: Sequence[Copy]) -> str:
    names = sorted({copy.name for copy in copies})
    places = (f"{name} on {list_nodes(copy.node for copy in copies if copy.name == name)}" for name in names)
    command = choose_command(slot, "VOLUME" if names[1:] else names[0])
    return f"choose among {' and '.join(places)} with `{command}`"


def describe_unmountable(copies: Sequence[Copy]) -> str:
    """Say why a task cannot mount the first copy and those like it, and how to change that."""
    first = copies[0]
    alike = (e for e in copies if (e.name, e.is_out_of_reach) == (first.name, first.is_out_of_reach))
    subject = f"volume {first.name} on node {list_nodes(each.node for each in alike)}"
    if first.is_out_of_reach:
        return f"{subject} is in a Docker engine that runs no tasks. To use it, give the worker --docker-host"
    return (
        f"{subject} is the other executor's: containers and processes have separate volumes. To use it, "
        "change the image: `host` and loaded images run as processes, and others in Docker"
    )


def await_choice(slot: SlotName, copies: Sequence[Copy]) -> Blocked:
    reason = "cannot tell which copy of its volume is current"
    return Blocked(f"{reason}: {describe_choice(slot, copies)}", copies)


def await_reports(slot: SlotName, nodes: Iterable[types.Node], copies: Sequence[Copy]) -> Blocked:
    reason = (
        f"the swarm was recovered, and {list_nodes(nodes)} may have newer data or a newer task. The slot "
        "waits until those nodes have connected or are removed"
    )
    return Blocked(f"{reason}. Or {describe_choice(slot, copies)}" if copies else reason, copies)


def await_stop(what: str, node: types.Node) -> Blocked:
    reason = f"it waits until {what} has stopped on node {node.hostname}"
    return Blocked(f"{reason}. Bring that node back. {give_up_advice(node)}" if is_lost(node) else reason)
