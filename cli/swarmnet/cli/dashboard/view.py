"""The data sent to the dashboard page, as a pure function of the API's objects.

Each part of `View` is one JSON event on the page's stream. Nothing else is sent, so no environment, command,
secret, config, certificate or key reaches a browser.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, Literal, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.members import member_rows
from swarmnet.cli.commands.network.key import current_epoch
from swarmnet.cli.commands.raft import document
from swarmnet.cli.dashboard.gauges import Gauges
from swarmnet.cli.dashboard.graphs import Graph, graphs
from swarmnet.cli.dashboard.hosts import Host, hosts
from swarmnet.cli.dashboard.restarts import Restarts
from swarmnet.cli.dashboard.services import Service, services
from swarmnet.cli.dashboard.snapshot import Snapshot, memoized
from swarmnet.cli.dashboard.tunnels import Mesh, meshes
from swarmnet.cli.doctor import swarm_health
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.limits import ROTATION_DEADLINE_S
from swarmnet.core.network.keys.rotation import number_of, skips_at
from swarmnet.core.orchestrator.task_display import shown_state
from swarmnet.core.orchestrator.tasks import is_running
from swarmnet.core.text.timestamps import seconds


class Remark(TypedDict):
    """A finding of `swarmnet status` or `doctor`, or an error."""

    subject: str
    state: Literal["ok", "warning", "problem"]
    message: str
    fix: str


class Task(TypedDict):
    id: str
    """The short task ID."""
    service: str
    slot: int
    """The task's slot, or 0 in a global service."""
    state: str
    """The state, as in `swarmnet service ps`."""


class Node(TypedDict):
    id: str
    name: str
    role: Literal["manager", "worker"]
    leads: bool
    state: Literal["ready", "down", "unknown"]
    why: str
    """The reason why the node is not ready."""
    availability: Literal["active", "pause", "drain"]
    address: str
    tasks: list[Task]


class Network(TypedDict):
    id: str
    name: str
    encrypted: bool
    subnets: list[str]
    tasks: int


class Rotation(TypedDict):
    """The key rotation status of one scope. Times are Unix times."""

    id: str
    name: str
    epoch: int
    """The epoch used for sending."""
    coming: int
    """The epoch being installed, or 0."""
    phase: Literal["stable", "prepare", "switch", "retire"]
    reason: str
    due_at: float
    """Time of the next scheduled rotation."""
    started_at: float
    """Start time of the current phase."""
    fenced_at: float
    """Time at which nodes that have not completed this phase are skipped, or 0 if none is awaited."""
    holders: int
    waiting_for: list[str]
    """Hostnames of the nodes that have not completed this phase."""


class Member(TypedDict):
    """A worker that did not respond, or that some workers do not consider alive."""

    id: str
    name: str
    state: str
    seen_by: str
    error: str


class Gossip(TypedDict):
    workers: int
    alive: int
    """The number of workers that all others consider alive."""
    others: list[Member]


class Manager(TypedDict):
    id: str
    name: str
    status: Literal["leader", "reachable", "unreachable"]
    lag: int | None
    """The number of log entries that the manager lacks, or null if unknown."""


class Raft(TypedDict):
    term: int
    leader: str
    """The leader's hostname, or empty if there is no leader."""
    applied: int
    managers: list[Manager]


class Freshness(TypedDict):
    """The times of `Snapshot`. The page applies them, because a request that hangs publishes no view."""

    current_at: float
    expires_at: float


class View(TypedDict):
    remarks: list[Remark]
    services: list[Service]
    nodes: list[Node]
    hosts: Mapping[str, Host]
    networks: list[Network]
    meshes: list[Mesh]
    graphs: list[Graph]
    rotations: list[Rotation]
    gossip: Gossip
    raft: Raft
    gauges: Gauges
    freshness: Freshness
    """Sent last, so that the page never takes the parts that it replaces for current."""


_WAIT_GRACE_S: Final = 10.0
"""Grace period before a waiting rotation phase is reported. Every phase waits briefly."""


def view(snapshot: Snapshot, gauges: Gauges, restarts: Restarts, now_s: float) -> View:
    swarm = snapshot.swarm
    return {
        "remarks": _remarks(snapshot, now_s),
        "services": services(swarm.services, snapshot.tasks, swarm.nodes, restarts.counts(now_s), now_s),
        "nodes": _nodes(snapshot),
        "hosts": hosts(swarm.nodes, snapshot.health, snapshot.health_before),
        "networks": _networks(snapshot),
        "meshes": meshes(swarm.networks, swarm.keys, snapshot.tasks, snapshot.encryption),
        "graphs": graphs(swarm.networks, snapshot.flows),
        "rotations": _rotations(snapshot),
        "gossip": _gossip(swarm.nodes, snapshot.health),
        "raft": _raft(snapshot.swarm.raft),
        "gauges": gauges,
        "freshness": {"current_at": snapshot.current_at, "expires_at": snapshot.expires_at},
    }


def _remarks(snapshot: Snapshot, now_s: float) -> list[Remark]:
    swarm = snapshot.swarm
    known = swarm.nodes or (swarm.raft.node_id and not swarm.raft.leader_id)
    # Every rotation waits for a moment, which is not worth a remark.
    keys = [
        key if now_s - seconds(key.scope.phase_started_at) >= _WAIT_GRACE_S else _without_wait(key)
        for key in swarm.keys
    ]
    found = swarm_health.findings(replace(swarm, keys=keys, tasks=snapshot.tasks), now_s) if known else ()
    findings = [each for each in found if each.subject != "keys" or each.state != "ok"]
    if snapshot.health is not None:
        findings += swarm_health.host_findings(snapshot.health)
    errors = {each.message: each.hint for each in snapshot.errors}
    return [
        *(Remark(subject="dashboard", state="problem", message=m, fix=hint) for m, hint in errors.items()),
        *(Remark(subject=f.subject, state=f.state, message=f.message, fix=f.fix) for f in findings),
    ]


def _without_wait(key: control.KeyView) -> control.KeyView:
    changed = control.KeyView()
    changed.CopyFrom(key)
    changed.ClearField("waiting_for")
    return changed


def _nodes(snapshot: Snapshot) -> list[Node]:
    tasks = _tasks(snapshot.tasks)
    raft = {each.node_id: each.reachable for each in snapshot.swarm.raft.members}
    leader = snapshot.swarm.raft.leader_id
    nodes = [
        _node(each.node, tasks.get(each.node.meta.id, []), raft, leader) for each in snapshot.swarm.nodes
    ]
    return sorted(nodes, key=lambda node: (node["role"], _natural_key(node["name"]), node["id"]))


@memoized
def _tasks(tasks: Sequence[types.Task]) -> Mapping[str, list[Task]]:
    """Return the running and starting tasks by node ID."""
    by_node: dict[str, list[Task]] = defaultdict(list)
    live = (each for each in tasks if each.state <= types.TASK_STATE_RUNNING)
    for task in sorted(live, key=lambda each: (each.spec.name, each.slot)):
        id_, service = task.meta.id[:SHORT_ID_LENGTH], task.spec.name
        by_node[task.node_id].append(
            {"id": id_, "service": service, "slot": task.slot, "state": shown_state(task)}
        )
    return by_node


def _natural_key(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, which puts w10 after w9."""
    return [(int(each), "") if each.isdecimal() else (-1, each) for each in re.split(r"(\d+)", name)]


def _node(node: types.Node, tasks: list[Task], raft: Mapping[str, bool], leader: str) -> Node:
    """Return a node's entry. A manager's state comes from Raft, a worker's from its heartbeats."""
    id_ = node.meta.id
    state: Literal["ready", "down", "unknown"] = "unknown"
    if node.role == types.ROLE_MANAGER:
        state = "ready" if raft.get(id_, True) else "down"
    elif node.state != types.NODE_STATE_UNKNOWN:
        state = "ready" if node.state == types.NODE_STATE_READY else "down"
    return {
        "id": id_,
        "name": node.hostname,
        "role": "manager" if node.role == types.ROLE_MANAGER else "worker",
        "leads": id_ == leader,
        "state": state,
        "why": "" if state == "ready" else _not_ready_reason(node),
        "availability": _AVAILABILITY[node.availability],
        "address": node.address,
        "tasks": tasks,
    }


_AVAILABILITY: Mapping[int, Literal["active", "pause", "drain"]] = {
    types.AVAILABILITY_ACTIVE: "active",
    types.AVAILABILITY_PAUSE: "pause",
    types.AVAILABILITY_DRAIN: "drain",
}


def _not_ready_reason(node: types.Node) -> str:
    if node.role == types.ROLE_MANAGER:
        return "unreachable from the other managers"
    return node.message


def _networks(snapshot: Snapshot) -> list[Network]:
    tasks: dict[str, int] = defaultdict(int)
    for task in snapshot.tasks:
        if is_running(task):
            for attachment in task.attachments:
                tasks[attachment.network_id] += 1
    networks: list[Network] = [
        {
            "id": network.meta.id,
            "name": network.name,
            "encrypted": network.encrypted,
            "subnets": [each.cidr for each in network.subnets],
            "tasks": tasks[network.meta.id],
        }
        for network in snapshot.swarm.networks
    ]
    return sorted(networks, key=lambda network: network["name"])


_PHASES: Mapping[int, Literal["stable", "prepare", "switch", "retire"]] = {
    types.ROTATION_PHASE_STABLE: "stable",
    types.ROTATION_PHASE_PREPARE: "prepare",
    types.ROTATION_PHASE_SWITCH: "switch",
    types.ROTATION_PHASE_RETIRE: "retire",
}


def _rotations(snapshot: Snapshot) -> list[Rotation]:
    """Return the rotations in progress first, then the others by due time.

    An unencrypted network has keys too. They protect nothing, so they are left out.
    """
    unencrypted = {each.meta.id for each in snapshot.swarm.networks if not each.encrypted}
    deadline_s = seconds(snapshot.swarm.cluster.rotation_deadline) or ROTATION_DEADLINE_S
    names = {each.node.meta.id: each.node.hostname for each in snapshot.swarm.nodes}
    keys = (each for each in snapshot.swarm.keys if each.scope.meta.id not in unencrypted)
    found = [_rotation(each, names, deadline_s) for each in keys]
    return sorted(found, key=lambda each: (each["phase"] == "stable", each["due_at"], each["name"]))


def _rotation(key: control.KeyView, names: Mapping[str, str], deadline_s: float) -> Rotation:
    scope, started_s = key.scope, seconds(key.scope.phase_started_at)
    waits = bool(key.waiting_for) and scope.phase != types.ROTATION_PHASE_RETIRE
    return {
        "id": scope.meta.id,
        "name": key.name,
        "epoch": current_epoch(scope),
        "coming": number_of(scope, types.EPOCH_ROLE_NEXT),
        "phase": _PHASES[scope.phase],
        "reason": scope.reason,
        "due_at": seconds(scope.due_at),
        "started_at": started_s,
        "fenced_at": skips_at(scope, deadline_s) if waits else 0,
        "holders": len(key.entitled),
        "waiting_for": sorted(names.get(id_, id_) for id_ in key.waiting_for),
    }


@memoized
def _gossip(nodes: Sequence[control.NodeView], health: control.GetHealthResponse | None) -> Gossip:
    """Summarize the workers' gossip membership, as `swarmnet members` reports it."""
    if health is None:
        return {"workers": 0, "alive": 0, "others": []}
    rows = member_rows([view for view in nodes if view.node.role == types.ROLE_WORKER], health)
    others: list[Member] = [
        {
            "id": row["ID"],
            "name": row["Node"],
            "state": row["Status"],
            "seen_by": row["SeenBy"],
            "error": row["Error"],
        }
        for row in rows
        if row["Error"] or row["Status"] != "alive" or len(set(row["SeenBy"].split("/"))) > 1
    ]
    return {"workers": len(rows), "alive": len(rows) - len(others), "others": others}


def _raft(status: control.RaftStatus) -> Raft:
    shown = document(status)
    return {
        "term": shown["Term"],
        "leader": shown["Leader"]["Hostname"],
        "applied": shown["AppliedIndex"],
        "managers": [
            {"id": m["ID"], "name": m["Hostname"], "status": m["Status"].lower(), "lag": m["Lag"]}
            for m in sorted(shown["Managers"], key=lambda each: str(each["Hostname"]))
        ],
    }
