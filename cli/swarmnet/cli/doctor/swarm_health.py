"""How a swarm is, judged from what its managers and nodes say. Nothing is asked here but in `read`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.doctor import quorum
from swarmnet.cli.doctor.findings import Finding, judge
from swarmnet.cli.output.durations import human_duration, until
from swarmnet.cli.output.output import counted, first_few
from swarmnet.core.compat.version import describe_node, format_version, nodes_below, supported_version
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.identity.key_exchange import HYBRID, is_post_quantum
from swarmnet.core.limits import RECONNECT_LIMIT_S
from swarmnet.core.network.networks import OPEN_EGRESS, has_open_egress
from swarmnet.core.text.timestamps import seconds

CLOCK_SKEW_S: Final = 1.0
"""How far clocks may differ: certificates of a joining node are valid at once, events are put in order by
time."""
SLOW_DISK_S: Final = 0.05
"""How long a worker's disk may take. A worker keeps little; managers sync the journal before they answer, so
more is felt at every change."""
_LATE_RENEWAL: Final = 0.15
"""The share of a certificate's life that is left when its renewal is late: nodes renew before a fifth is left
(core/identity/certificates.py)."""


@dataclass(frozen=True, slots=True)
class Swarm:
    """What was read; without a leader only `raft` is."""

    raft: control.RaftStatus
    cluster: types.Cluster = field(default_factory=types.Cluster)
    nodes: Sequence[control.NodeView] = ()
    networks: Sequence[types.Network] = ()
    services: Sequence[control.ServiceView] = ()
    keys: Sequence[control.KeyView] = ()
    events: Sequence[types.Event] = ()
    """The events of nodes."""

    @property
    def workers(self) -> list[types.Node]:
        return [each.node for each in self.nodes if each.node.role == types.ROLE_WORKER]

    def hostname(self, node_id: str) -> str:
        return next((v.node.hostname for v in self.nodes if v.node.meta.id == node_id), node_id)


def read(manager: Manager) -> Swarm:
    """SwarmnetError when no manager answers."""
    raft = manager.GetRaftStatus(control.GetRaftStatusRequest(disks=True))
    if not raft.leader_id:
        return Swarm(raft)
    everything = control.ListRequest()
    return Swarm(
        raft,
        manager.GetCluster(control.GetClusterRequest()).cluster,
        manager.ListNodes(control.ListNodesRequest()).nodes,
        manager.ListNetworks(everything).networks,
        manager.ListServices(everything).services,
        manager.ListKeys(control.ListKeysRequest()).keys,
        list(_of_nodes(manager)),
    )


def _of_nodes(manager: Manager) -> Iterator[types.Event]:
    request, more = control.EventsRequest(types=[types.EVENT_TYPE_NODE]), True
    while more:
        try:
            answer = manager.ListEvents(request)
        except SwarmnetError:  # 0.1.0 managers lack ListEvents
            return
        yield from answer.events
        more = answer.more
        request.after = answer.events[-1].meta.id if answer.events else ""


def findings(swarm: Swarm, now_s: float) -> Iterator[Finding]:
    """Managers first; the rest is known only while one leads."""
    yield quorum.managers(swarm.raft)
    yield from quorum.doubles(swarm.raft)
    yield from quorum.disks(swarm.raft)
    if swarm.raft.leader_id:
        yield _workers(swarm)
        yield from _taken_names(swarm)
        yield from _full_disks(swarm)
        yield _kernels(swarm)
        yield _keys(swarm, now_s)
        yield _services(swarm)
        yield from _unanswered(swarm)
        yield _certificates(swarm, now_s)
        yield from _paths(swarm)


def versions(swarm: Swarm) -> Finding:
    """Report the cluster version, and the nodes that are below it or keep it from rising."""
    version, nodes = swarm.cluster.cluster_version, [each.node for each in swarm.nodes]
    subject, text = "cluster version", format_version(version)
    if not version:
        return Finding(subject, "none until a manager of 0.3.0 or later leads")
    fix = "Upgrade swarmnet on these hosts. Remove nodes that are gone: `swarmnet node rm NODE`."
    if refused := [node for node in nodes_below(nodes, version) if supported_version(node)]:
        names = first_few([describe_node(node) for node in refused])
        return Finding(subject, f"{text}; refused as too old: {names}", "problem", fix)
    newest = max(map(supported_version, nodes), default=version)
    if newest > version and (waiting := nodes_below(nodes, newest)):
        names = first_few([describe_node(node) for node in waiting])
        return Finding(subject, f"{text}; {format_version(newest)} waits for {names}", "warning", fix)
    return Finding(subject, text)


def way_out(swarm: Swarm) -> Finding:
    """What tasks reach with their host's address."""
    opened = ", ".join(each.name for each in swarm.networks if has_open_egress(each.options))
    but = f", but for those on {opened}" if opened else ""
    refused = "tasks reach no link-local addresses and no ports of the swarm's daemons"
    return Finding("way out", f"{refused}{but} (network option {OPEN_EGRESS})")


def key_exchange(swarm: Swarm) -> Finding:
    """Report the key exchange of each TLS channel. Raft's depends on the OpenSSL of both managers."""
    by_group: dict[str, list[str]] = {}
    for member in swarm.raft.members:
        by_group.setdefault(member.key_exchange, []).append(member.hostname or member.node_id)
    raft = ", ".join(f"{group or 'not reported'} ({', '.join(names)})" for group, names in by_group.items())
    classical = any(group and not is_post_quantum(group) for group in by_group)
    fix = (
        "Raft carries all secrets. For a post-quantum key exchange, run every manager on OpenSSL 3.5 or "
        "later, as in Debian 13, with X25519MLKEM768 among its groups."
    )
    return Finding("key exchange", f"gRPC: {HYBRID}; Raft: {raft}", "ok", fix if classical else "")


def _paths(swarm: Swarm) -> Iterator[Finding]:
    """What each node said last of the path to another one, if that is too narrow."""
    last = {tuple(each.nodes): each.reason for each in swarm.events if each.action == "path"}
    narrow = [f"{swarm.hostname(nodes[0])}: {why}" for nodes, why in last.items() if "do not reach" in why]
    if narrow:
        more = f", and {len(narrow) - 1} more" if narrow[1:] else ""
        fix = "`swarmnet events --filter event=path` has them all, with what to do."
        yield Finding("paths", narrow[0] + more, "warning", fix)


def _taken_names(swarm: Swarm) -> Iterator[Finding]:
    """Workers whose hostname another one has: cloned machines and hosts that join anew often do."""
    if taken := [each for each in swarm.workers if each.name_taken]:
        names = ", ".join(sorted({each.hostname for each in taken}))
        message = f"several workers are called {names}: tasks constrained to a name go to the first of them"
        fix = f"If the others may have them, too: `swarmnet node update --accept-name {taken[0].meta.id}`."
        yield Finding("workers' names", message, "warning", fix)


def _workers(swarm: Swarm) -> Finding:
    ready = [
        worker
        for worker in swarm.workers
        if worker.state == types.NODE_STATE_READY
        and not worker.fenced
        and not worker.capabilities.unreachable
    ]
    away = [f"{each.hostname} ({_why_away(each)})" for each in swarm.workers if each not in ready]
    count = f"{len(ready)} of {len(swarm.workers)} workers ready"
    noted = [f"{each.hostname}: {each.message}" for each in ready if each.message]
    missing = [f"not: {', '.join(away)}"] if away else []
    wrong = "; ".join([count, *missing, *noted]) if missing or noted else ""
    if not swarm.workers:
        wrong = "there are none, so nothing can run"
        return Finding(
            "workers", wrong, "warning", "`swarmnet swarm join-token worker` tells how to add one."
        )
    return judge("workers", count, wrong, _workers_help(swarm, [e for e in swarm.workers if e not in ready]))


def _workers_help(swarm: Swarm, away: Sequence[types.Node]) -> str:
    """The first remedy that is of use. Nobody is told to give up a worker whose tasks only wait to be
    confirmed."""
    if waiting := [each.hostname for each in away if each.unconfirmed]:
        confirm = f"`swarmnet node update --availability active {waiting[0]}`"
        return f"{confirm}, and so for each that was not removed since the backup."
    if stranded := [each.hostname for each in away if each.stranded]:
        limit_s = seconds(swarm.cluster.reconnect_limit) or RECONNECT_LIMIT_S
        return (
            f"On {' and '.join(stranded)}: `swarmnet swarm reconnect ADDRESS`, with that of any manager. "
            f"Their tasks run on for {limit_s / 60:g} min; `swarmnet swarm update --reconnect-limit TIME` "
            "changes that."
        )
    if away:
        return "Run `swarmnet info` on that host; `swarmnet node rm` gives up one that is gone for good."
    return "Do what it says. A minute later the message goes."


def _full_disks(swarm: Swarm) -> Iterator[Finding]:
    """A finding only if a worker says that its disk is nearly full."""
    told = {each.hostname: each.capabilities.disk_low for each in swarm.workers}
    low = [f"{name}: {trouble}" for name, trouble in told.items() if trouble]
    if low:
        fix = "Make room there: without any, new tasks are rejected; those that run go on."
        yield Finding("workers' disks", "; ".join(low), "warning", fix)


def _why_away(node: types.Node) -> str:
    if node.unconfirmed:
        return "waits for your word since the restore"
    why = node.message or node.capabilities.unreachable or "down"
    return "fenced: too late with a key" if node.fenced else why


def _kernels(swarm: Swarm) -> Finding:
    """How many workers can encrypt. That one cannot matters once there is something to encrypt."""
    encrypted = sum(each.encrypted for each in swarm.networks)
    ready = [each for each in swarm.workers if each.state == types.NODE_STATE_READY]
    lacking = [each for each in ready if not each.capabilities.esp]
    able = f"{len(ready) - len(lacking)} of {len(ready)} workers can encrypt"
    count = f"{able}, {counted(encrypted, 'encrypted network')}"
    if not lacking or not encrypted:
        return Finding("encryption", count)
    why, _, remedy = lacking[0].capabilities.esp_reason.partition("\n")
    names = ", ".join(each.hostname for each in lacking)
    return Finding(
        "encryption", f"{count}; not {names}: {why}", "warning", remedy or "`swarmnet doctor` there."
    )


def _keys(swarm: Swarm, now_s: float) -> Finding:
    moving = [each for each in swarm.keys if each.scope.phase != types.ROTATION_PHASE_STABLE]
    timed = [each.scope.due_at for each in swarm.keys if each.scope.due_at.seconds]
    if moving:
        late = sorted({swarm.hostname(node) for each in moving for node in each.waiting_for})
        message = f"{len(moving)} of {len(swarm.keys)} are being rotated"
        wrong = f"{message}, waiting for {', '.join(late)}" if late else ""
        fix = "Wait, or look at `swarmnet key ls`: whoever misses the deadline is fenced."
        return judge("keys", message, wrong, fix, "warning")
    first = min(timed, key=seconds, default=None)
    next_ = f", the next rotation {until(first, now_s)}" if first is not None else ""
    return Finding("keys", f"{counted(len(swarm.keys), 'scope')}, each with one key{next_}")


def _services(swarm: Swarm) -> Finding:
    short = [each for each in swarm.services if each.running < each.desired]
    running = sum(each.running for each in swarm.services)
    desired = sum(each.desired for each in swarm.services)
    count = f"{running} of {desired} tasks of {counted(len(swarm.services), 'service')} run"
    names = ", ".join(f"{each.service.spec.name} {each.running}/{each.desired}" for each in short)
    fix = f"`swarmnet service ps {short[0].service.spec.name}` tells why." if short else ""
    return judge("services", count, f"{count}: {names}" if short else "", fix)


def _unanswered(swarm: Swarm) -> Iterator[Finding]:
    """Published ports that no task listens on, as their nodes say."""
    said = [(view.service.spec.name, hint) for view in swarm.services for hint in view.hints]
    if said:
        name, hint = said[0]
        more = f", and {len(said) - 1} more" if said[1:] else ""
        fix = f"`swarmnet service ps {name}` names the tasks, `swarmnet service logs {name}` has their words."
        yield Finding("ports", f"{name}: {hint}{more}", fix=fix)


def _certificates(swarm: Swarm, now_s: float) -> Finding:
    """Whether nodes that are up have renewed their certificates in time; whoever is down cannot renew."""
    lifetime_s = seconds(swarm.cluster.certificate_lifetime) or 90 * 86400
    left = {
        view.node.hostname: seconds(view.node.certificate_expires_at) - now_s
        for view in swarm.nodes
        if view.node.HasField("certificate_expires_at") and view.node.state != types.NODE_STATE_DOWN
    }
    late = [name for name, left_s in left.items() if left_s < lifetime_s * _LATE_RENEWAL]
    first = human_duration(max(min(left.values(), default=lifetime_s), 0)).lower()
    message = f"none expires within {first}"
    fix = "They are renewed by themselves: the log of that node's daemon says what keeps it."
    wrong = f"not renewed in time: {', '.join(late)}; the first expires in {first}" if late else ""
    return judge("certificates", message, wrong, fix)


def host_findings(health: control.GetHealthResponse) -> Iterator[Finding]:
    """The findings from the workers' own answers."""
    answered = [each for each in health.nodes if not each.error]
    skewed = [
        f"{node.hostname} {seconds(node.clock_ahead):+.1f} s"
        for node in answered
        if abs(seconds(node.clock_ahead)) > CLOCK_SKEW_S
    ]
    yield judge(
        "clocks",
        f"{len(answered)} workers' clocks agree with the leader's",
        f"not as the leader's: {', '.join(skewed)}" if skewed else "",
        "Run a time service (chrony, systemd-timesyncd) on every host.",
    )
    slow = [
        f"{node.hostname} {seconds(node.disk_sync) * 1000:.0f} ms"
        for node in answered
        if seconds(node.disk_sync) > SLOW_DISK_S
    ]
    yield judge(
        "workers' disks",
        f"a write is safe within {max((seconds(e.disk_sync) for e in answered), default=0) * 1000:.1f} ms",
        f"slow to sync: {', '.join(slow)}" if slow else "",
        "Give the state directory a faster disk, or find out what keeps it busy.",
        "warning",
    )
    releases = sorted({each.version for each in answered})
    yield judge(
        "releases",
        f"all workers run {', '.join(releases) or 'none'}",
        f"workers run several: {', '.join(releases)}" if len(releases) > 1 else "",
        "Go on with the upgrade: `swarmnet members --format '{{.Node}} {{.Version}}'` tells who is left.",
        "warning",
    )
    alive = {each.node_id for each in answered}
    apart = [
        f"{node.hostname} of {seen.node_id}"
        for node in answered
        for seen in node.members
        if seen.node_id in alive and seen.state not in ("alive", "suspect")
    ]
    blind = [each.hostname for each in answered if len(alive - {seen.node_id for seen in each.members})]
    wrong = f"not heard of each other: {', '.join([*apart, *blind])}" if apart or blind else ""
    fix = "Open port 7946, TCP and UDP, between all workers."
    yield judge("gossip", f"all {len(answered)} workers hear of each other", wrong, fix)
