"""What keeps a task off a node. Each filter can say so in words, for `service ps`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import partial
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator import generic_resources
from swarmnet.core.orchestrator.image_names import untagged
from swarmnet.core.orchestrator.node_features import needed
from swarmnet.core.orchestrator.placement import host_ports
from swarmnet.manager.cluster.roles import is_leaving_work
from swarmnet.manager.orchestrator.constraints import Constraint, parse_constraints
from swarmnet.manager.orchestrator.scheduler_usage import Usage

_NAMED: Final = 3
"""How many nodes an explanation names."""
_LONGEST_REASON: Final = 1000
_BESIDE_A_MANAGER: Final = types.Node(role=types.ROLE_WORKER, host_manager_id="any")
_FOR_MANAGERS: Final = "managers run no tasks, so join swarmnet-worker on a manager's host"


@dataclass(frozen=True, slots=True)
class Ask:
    """What a task needs of its node."""

    task: types.Task
    encrypted: bool
    constraints: tuple[Constraint, ...]
    usage: Usage
    nano_cpus: int
    memory_bytes: int
    host_ports: AbstractSet[tuple[int, int]]
    features: AbstractSet[str]

    @classmethod
    def of(cls, task: types.Task, usage: Usage, *, encrypted: bool) -> Ask:
        spec = task.spec
        constraints = parse_constraints(spec.constraints)
        reserved = spec.reservations
        return cls(
            task,
            encrypted,
            constraints,
            usage,
            reserved.nano_cpus,
            reserved.memory_bytes,
            host_ports(task),
            needed(spec),
        )

    @property
    def image(self) -> str:
        return self.task.spec.image

    @property
    def fixed(self) -> tuple[object, ...]:
        """All of the task that the filters of FIXED look at."""
        constraints = (each.text for each in self.constraints)
        return self.encrypted, self.image, self.task.spec.mesh, self.features, *constraints

    @property
    def needs_room(self) -> bool:
        """Whether the filters of BY_LOAD can keep it from any node."""
        most = self.task.spec.max_replicas_per_node
        return bool(self.nano_cpus or self.memory_bytes or self.generic or self.host_ports or most)

    @property
    def generic(self) -> Mapping[str, int]:
        """How many resources of each generic kind the task reserves."""
        return self.task.spec.reservations.generic


Sifted = tuple[list[types.Node], list[str]]


@dataclass(frozen=True, slots=True)
class Filter:
    """`explain` is given the nodes that did not pass, at least one."""

    passes: Callable[[Ask, types.Node], bool]
    explain: Callable[[Ask, Sequence[types.Node]], str]


def _count(nodes: Sequence[types.Node]) -> str:
    return f"{len(nodes)} node{'s' * (len(nodes) != 1)}"


def _named(nodes: Sequence[types.Node], why: Callable[[types.Node], str] = lambda _: "") -> str:
    """The nodes' names, with the reasons. A reason that all have in common is said once."""
    more = ["..."] * (len(nodes) > _NAMED)
    reasons = {why(node) for node in nodes}
    if len(reasons) == 1:
        names = ", ".join([*(node.hostname for node in nodes[:_NAMED]), *more])
        return ": ".join(filter(None, [names, *reasons]))
    return ", ".join([*(f"{node.hostname}: {why(node)}" for node in nodes[:_NAMED]), *more])


def _without_esp(node: types.Node) -> str:
    """What the node's kernel lacks, and what to load, on one line."""
    return ". ".join(node.capabilities.esp_reason.splitlines()).rstrip(".")


def _explain_constraints(ask: Ask, nodes: Sequence[types.Node]) -> str:
    unmet = [each for each in ask.constraints if not all(each.allows(node) for node in nodes)]
    for_managers = any(each.key == "node.role" and each.allows(_BESIDE_A_MANAGER) for each in unmet)
    way_out = f": {_FOR_MANAGERS}" if for_managers else ""
    return f"constraint {', '.join(each.text for each in unmet)} not met by {_count(nodes)}{way_out}"


def _left(ask: Ask, node: types.Node) -> tuple[int, int]:
    """CPUs, in billionths, and bytes of memory that nobody reserved there."""
    has, id_ = node.capabilities, node.meta.id
    return has.nano_cpus - ask.usage.nano_cpus[id_], has.memory_bytes - ask.usage.memory_bytes[id_]


def generic_left(ask: Ask, node: types.Node) -> Mapping[str, types.GenericResource]:
    return generic_resources.left(node.capabilities.generic_resources, ask.usage.generic[node.meta.id])


def _generic_lacking(ask: Ask, node: types.Node) -> list[str]:
    if not ask.generic:
        return []
    free = generic_left(ask, node)
    has = {each.kind: generic_resources.amount(each) for each in node.capabilities.generic_resources}
    return [
        f"{generic_resources.amount(free.get(kind))} of {has.get(kind, 0)} {kind} left"
        for kind, number in sorted(ask.generic.items())
        if generic_resources.amount(free.get(kind)) < number
    ]


def _has_left(ask: Ask, node: types.Node) -> bool:
    if _generic_lacking(ask, node):
        return False
    if not (ask.nano_cpus or ask.memory_bytes):
        return True
    cpus, memory = _left(ask, node)
    return ask.nano_cpus <= max(cpus, 0) and ask.memory_bytes <= max(memory, 0)


def _lacking(ask: Ask, node: types.Node) -> str:
    """What the node has too little of for the task's reservations."""
    has, cpus, memory = node.capabilities, *_left(ask, node)
    lacks = _generic_lacking(ask, node)
    if ask.nano_cpus > max(cpus, 0):
        lacks.append(f"{cpus / 1e9:g} of {has.nano_cpus / 1e9:g} CPUs left")
    if ask.memory_bytes > max(memory, 0):
        lacks.append(f"{memory >> 20} of {has.memory_bytes >> 20} MiB memory left")
    return " and ".join(lacks)


def _unknown(ask: Ask, node: types.Node) -> str:
    """What the task needs and the node's worker would pass over."""
    return f"no {', '.join(sorted(ask.features - set(node.capabilities.features)))}"


def _is_crowded(ask: Ask, node: types.Node) -> bool:
    most = ask.task.spec.max_replicas_per_node
    return bool(most) and ask.usage.of_service[ask.task.service_id][node.meta.id] >= most


def has_image(capabilities: types.NodeCapabilities, image: str) -> bool:
    """Whether a node can run it: an engine finds what the node's own store has not."""
    names = {image, untagged(image)}
    return image == "host" or not names.isdisjoint(capabilities.images) or "docker" in capabilities.executors


FENCED: Final = Filter(
    lambda _, node: not node.fenced,
    lambda _, nodes: f"{_count(nodes)} fenced: {_named(nodes, lambda n: n.message)}",
)
READY: Final = Filter(
    lambda _, node: node.state == types.NODE_STATE_READY,
    lambda _, nodes: f"{_count(nodes)} not ready: {_named(nodes, lambda n: n.message)}",
)
AVAILABLE: Final = Filter(
    lambda ask, node: ask.task.spec.mesh or node.availability == types.AVAILABILITY_ACTIVE,
    lambda _, nodes: f"{_count(nodes)} paused or drained: {_named(nodes)}",
)
ROLE: Final = Filter(
    lambda _, node: not is_leaving_work(node),
    lambda _, nodes: f"{_count(nodes)} becoming a manager: {_named(nodes)}",
)
ESP: Final = Filter(
    lambda ask, node: node.capabilities.esp or not ask.encrypted,
    lambda _, nodes: f"{_count(nodes)} without ESP: {_named(nodes, _without_esp)}",
)
IMAGE: Final = Filter(
    lambda ask, node: has_image(node.capabilities, ask.image),
    lambda ask, nodes: (
        f'image "{ask.image}" not on {_count(nodes)}: `swarmnet image load --all` puts it there'
    ),
)
FEATURES: Final = Filter(
    lambda ask, node: ask.features <= set(node.capabilities.features),
    lambda ask, nodes: f"{_count(nodes)} in need of an upgrade: {_named(nodes, partial(_unknown, ask))}",
)
CONSTRAINTS: Final = Filter(
    lambda ask, node: all(constraint.allows(node) for constraint in ask.constraints),
    _explain_constraints,
)
RESOURCES: Final = Filter(
    _has_left,
    lambda ask, nodes: f"insufficient resources on {_count(nodes)}: {_named(nodes, partial(_lacking, ask))}",
)
CROWDED: Final = Filter(
    lambda ask, node: not _is_crowded(ask, node),
    lambda ask, nodes: (
        f"max replicas per node limit of {ask.task.spec.max_replicas_per_node} reached on {_count(nodes)}"
    ),
)
HOST_PORTS: Final = Filter(
    lambda ask, node: not ask.host_ports or not ask.host_ports & ask.usage.host_ports[node.meta.id],
    lambda _, nodes: f"host-mode port already in use on {_count(nodes)}",
)
FIXED: Final = (FENCED, READY, AVAILABLE, ROLE, CONSTRAINTS, ESP, FEATURES, IMAGE)
"""These filters say the same of every task with the same Ask.fixed, however many have been placed."""
BY_LOAD: Final = (RESOURCES, CROWDED, HOST_PORTS)


def sift(filters: Sequence[Filter], ask: Ask, nodes: Sequence[types.Node]) -> Sifted:
    """The nodes that pass every filter, and what kept the others out."""
    left, reasons = list(nodes), []
    for filter_ in filters:
        passing = [node for node in left if filter_.passes(ask, node)]
        if len(passing) < len(left):
            kept = {node.meta.id for node in passing}
            reasons.append(filter_.explain(ask, [node for node in left if node.meta.id not in kept]))
            left = passing
    return left, reasons


def has_room(ask: Ask, node: types.Node) -> bool:
    """Whether the node passes what depends on the tasks that it has."""
    return all(each.passes(ask, node) for each in BY_LOAD)


def fits(ask: Ask, node: types.Node) -> bool:
    """Whether the task can run there now."""
    return all(each.passes(ask, node) for each in FIXED) and has_room(ask, node)


def why_none(reasons: Sequence[str]) -> str:
    """The explanation for a task when no node was left."""
    why = "; ".join(reasons) or "the swarm has no workers"
    return f"no suitable node ({why[:_LONGEST_REASON]})"
