"""Invariants of keys: why and when they rotate, who holds them, and what the kernels keep of them.

A soak steps clocks and overflows the event log, so the invariants that need either omit it.
"""

import re
import time
from collections.abc import Iterator
from math import inf
from typing import Final

from tests.explore.driver.waits import epochs, keys
from tests.explore.invariants.evidence import Evidence
from tests.explore.model import rotations
from tests.explore.model.state import Model

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.text.timestamps import seconds

_DELAY_S: Final = 60
"""More than the workers' limit and the wait for silent nodes can delay a rotation."""
_GRACE_S: Final = 10
_COMMIT_S: Final = 3
"""By how much an event's time may differ from that of its decision."""
_SA: Final = re.compile(r"proto esp spi (0x\w+).*?aead \S+ (0x\w+)")


def _events(evidence: Evidence, action: str) -> list[tuple[types.EventSubject, types.Event]]:
    events, more = [], not evidence.round.model.setup.soak
    while more:
        after = events[-1].meta.id if events else ""
        page = evidence.swarm.api.ListEvents(control.EventsRequest(types=[types.EVENT_TYPE_KEY], after=after))
        events, more = [*events, *page.events], page.more
    return [(subject, each) for each in events if each.action == action for subject in each.subjects]


def _time(event: types.Event) -> float:
    return seconds(event.meta.created_at) - time.time() + time.monotonic()


def _times(evidence: Evidence, action: str) -> dict[tuple[str, int], float]:
    return {(key.id, key.epoch): _time(event) for key, event in _events(evidence, action)}


def departures_rotate_keys(evidence: Evidence) -> Iterator[str]:
    """The keys of a node that is removed, drained by force, changes role or loses a task are replaced."""
    model = evidence.round.model
    dues = set(rotations.required(evidence.round))
    if not dues or model.setup.soak or model.changes.restores:
        return

    def missing() -> Iterator[str]:
        scopes, created = {e.name: e.scope for e in keys(evidence.swarm)}, _events(evidence, "create")
        for due in (each for each in dues if each.scope in scopes):
            if due.may_wait and scopes[due.scope].deferred_for and model.setup.slowness > 1:
                continue  # two long heartbeat periods would hold up the check
            reasons = {e.reason for key, e in created if key.name == due.scope and _time(e) >= due.since}
            if not (reasons if due.may_wait else reasons - {"scheduled"}):
                yield f"{due.scope} has not rotated after {due.cause}"

    evidence.counts["rotations required"] += len(dues)
    yield from evidence.lasting(lambda: list(missing()), _DELAY_S)


def rotations_have_causes(evidence: Evidence) -> Iterator[str]:
    """No key rotates early or without a cause. In particular, restarts of daemons rotate none."""
    limit_s, created = evidence.round.pace.limit_s, _times(evidence, "create")
    for key, event in _events(evidence, "create"):
        at, previous = _time(event), created.get((key.id, key.epoch - 1), -inf)
        if key.epoch == 1 or at < evidence.rounds[-2:][0].steps[0].began:
            continue
        if event.reason == "scheduled":
            if at - previous < evidence.round.model.key_period_s - limit_s(_COMMIT_S):
                yield f"{key.name} had a scheduled rotation after {at - previous:.0f} s"
            continue
        # Faults can put a rotation off for any time, so each cause since the previous one counts.
        recent = [e for e in evidence.rounds[:-1] if e.applied > previous - limit_s(_DELAY_S)]
        if not any(rotations.explains(each, key.name, event.reason) for each in (*recent, evidence.round)):
            yield f"{key.name} rotated to epoch {key.epoch} without a cause: {event.reason}"


def keys_follow_their_schedule(evidence: Evidence) -> Iterator[str]:
    """Each key's next rotation is due within one period, and none is overdue."""
    model = evidence.round.model

    def mistimed() -> Iterator[str]:
        for view in () if model.setup.soak else keys(evidence.swarm):
            due, born = seconds(view.scope.due_at), seconds(view.scope.epochs[-1].created_at)
            is_early = model.key_period_s == Model.key_period_s and due - born < model.key_period_s - 1
            if is_early or not 0 < due - time.time() <= model.key_period_s + 1:
                yield f"the next rotation of {view.name} is due in {due - time.time():.0f} s"

    yield from evidence.lasting(lambda: list(mistimed()), _DELAY_S)


def old_keys_get_their_grace(evidence: Evidence) -> Iterator[str]:
    """An epoch outlasts the switch to the next by the grace period, unless a further rotation follows."""

    def hasty() -> Iterator[str]:
        retired, switched = _times(evidence, "retire"), _times(evidence, "switch")
        for view in keys(evidence.swarm):
            id_, newest = view.scope.meta.id, epochs(view)[-1]
            lasted_s = retired.get((id_, newest - 1), inf) - switched.get((id_, newest), -inf)
            # Only gossip is sure to have had holders, without which no packet can be in flight.
            if view.name == rotations.GOSSIP and lasted_s < _GRACE_S - _COMMIT_S:
                yield f"{view.name} retired epoch {newest - 1} only {lasted_s:.1f} s after the switch"

    if not any(each.marked_down for each in evidence.rounds):
        yield from evidence.lasting(lambda: list(hasty()), _DELAY_S)


def only_members_hold_keys(evidence: Evidence) -> Iterator[str]:
    """Exactly the workers with an endpoint on a network are entitled to its key, and all to gossip's."""
    api, model = evidence.swarm.api, evidence.round.model
    retained = rotations.leases(evidence.steps, time.monotonic())

    def wrong() -> Iterator[str]:
        nodes = (each.node for each in api.ListNodes(control.ListNodesRequest()).nodes)
        workers = {each.meta.id: each.hostname for each in nodes if each.role == types.ROLE_WORKER}
        members = {(rotations.GOSSIP, each) for each in workers.values()}
        for task in api.ListTasks(control.ListTasksRequest()).tasks:
            if task.state <= types.TASK_STATE_RUNNING and workers.get(task.node_id) in model.with_keys():
                members.update((each.network_id, workers[task.node_id]) for each in task.attachments)
        for view in keys(evidence.swarm):
            wanted = sorted(host for scope, host in members if scope == view.scope.meta.id)
            found = sorted(workers.get(each, each) for each in view.entitled)
            if [each for each in found if each in wanted or (view.name, each) not in retained] != wanted:
                yield f"{found} are entitled to the key of {view.name}, instead of {wanted}"

    yield from evidence.lasting(lambda: list(wrong()), _DELAY_S)


def returned_nodes_have_the_keys(evidence: Evidence) -> Iterator[str]:
    """Once the faults have ended, no node counts as down or as having missed a key."""

    def behind() -> Iterator[str]:
        views = keys(evidence.swarm)
        evidence.swarm.shared_epochs = {e.scope.meta.id: epochs(e)[0] for e in views if len(epochs(e)) == 1}
        for view in views:
            if view.down or any(each.missed_by for each in view.scope.epochs):
                yield f"a node still lacks the key of {view.name}: {view}"

    yield from evidence.lasting(lambda: list(behind()), _DELAY_S)


def kernels_have_only_live_keys(evidence: Evidence) -> Iterator[str]:
    """Each SA has a key of its own, of a live epoch of one of its host's networks (docs/wire-formats.md)."""
    swarm = evidence.swarm

    def wrong() -> Iterator[str]:
        networks = {e.meta.id: e for e in swarm.api.ListNetworks(control.ListRequest()).networks}
        nodes = swarm.api.ListNodes(control.ListNodesRequest()).nodes
        hosts = {each.node.meta.id: each.node.hostname for each in nodes}
        live = {
            (hosts.get(node), index, epoch % 8)  # the fallback's SAs invert the fourth bit
            for view in keys(swarm)
            if (network := networks.get(view.scope.meta.id))
            for index in (network.index, *network.lane_indices)
            for node in view.entitled
            for epoch in epochs(view)
        }
        for host in swarm.model.setup.workers:
            spis: dict[str, str] = {}
            for spi, key in _SA.findall(swarm.shell(host, "ip -o xfrm state")):
                evidence.counts["SAs judged"] += 1
                if (host, int(spi, 16) >> 20, int(spi, 16) % 8) not in live:
                    yield f"{host} keeps the SA {spi} of a retired epoch, or of a network that it has left"
                if int(key, 16) and key in spis:  # a kernel in lockdown shows zeros
                    yield f"the SAs {spis[key]} and {spi} on {host} share a key"
                spis[key] = spi

    if swarm.model.setup.esp:
        yield from evidence.lasting(lambda: list(wrong()), 15)
