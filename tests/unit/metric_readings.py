"""Readings that fill every metric family of the daemons; also the source of docs/metrics.md."""

import asyncio
from dataclasses import replace
from pathlib import Path

from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families
from tests.unit.local_raft import put

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2 import StoreStatus
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.keys.epochs import Role
from swarmnet.core.schema import new_state
from swarmnet.host.daemon.metrics import expose
from swarmnet.manager import metrics as of_manager
from swarmnet.manager.lag import LoopLag
from swarmnet.manager.raft.status import RaftMetrics, RaftStatus
from swarmnet.manager.raft.storage.directory import Sizes
from swarmnet.worker.common import metrics as of_worker
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels, Tunnel
from swarmnet.worker.network.ipsec.xfrm import SaUse
from swarmnet.worker.network.nat.conntrack_watch import Usage


def manager_reading() -> of_manager.Reading:
    """Return the reading of a leader with one object of each kind."""
    status = RaftStatus(1, True, "m1", 1, 1, 1, 1, 1, 0, {"m2": 1})
    raft = of_manager.RaftReading(status, Sizes(1, 1), RaftMetrics(), {"m2": True})
    state = new_state()
    node = types.Node(hostname="w1", role=types.ROLE_WORKER, state=types.NODE_STATE_DOWN)
    node.meta.id = "node"
    node.certificate_expires_at.FromSeconds(7)
    scope = types.KeyScope(meta=types.Meta(id="gossip"))
    scope.due_at.FromSeconds(9)
    task = types.Task(meta=types.Meta(id="task"), state=types.TASK_STATE_RUNNING)
    service = types.Service(meta=types.Meta(id="web"), spec=types.ServiceSpec(name="web", replicas=1))
    for item in (node, scope, task, service):
        put(state, item)
    swarm = asyncio.run(of_manager.read_swarm(state, lambda _: ("node",), 0))
    swarm = replace(
        swarm, conditions={("w2", "blocked", "w1", "UDP port 4789"): 1}, waiting_slots={("db",): 1}
    )
    return of_manager.Reading(raft, {"BAD_TOKEN": 3}, lag=LoopLag(), swarm=swarm)


def _host_reading() -> of_worker.HostReading:
    use = SaUse(packets=5, octets=500, replay_window=1, replayed=2, integrity_failed=4)
    tunnels = tuple(Tunnel("w2", epoch, Role.CURRENT, (1, 2), use, use) for epoch in (1, 2))
    return of_worker.HostReading(
        tasks={"running": 2},
        kernel={"XfrmInTmplMismatch": 20, "XfrmInNoPols": 1, "XfrmOutPolBlock": 2, "esp_sas": 4},
        tunnels=(NetworkTunnels("net", 2, True, tunnels),),
        policy={"net": {"allowed": 9, "denied": 3, "would_deny": 0, "skipped": 1}},
        dns_limits={},
        quota_drops={"conntrack": 2},
        conntrack=Usage(entries=900, limit=1000, drops=3),
        port_denials=0,
        egress_evictions=0,
    )


def worker_reading() -> of_worker.Reading:
    """Return the reading of a worker with one tunnel in two epochs."""
    member = of_worker.MemberReading(
        host=_host_reading(),
        session=True,
        members=(Rumor("w1", "", 1, State.ALIVE), Rumor("w2", "", 1, State.DEAD)),
        gossip={"received": 3},
        certificate_end_s=7,
        local_restarts={"web": 2},
    )
    return of_worker.Reading(member)


def store_reading() -> of_worker.Reading:
    """Return the reading of a store-mode worker with a blocked path and a rotation that waits."""
    status = StoreStatus(connected=True)
    for name in ("h1", "h2"):
        status.nodes.add(
            node=types.Node(meta=types.Meta(id=name), hostname=name, state=types.NODE_STATE_READY)
        )
    status.nodes[0].node.capabilities.conditions.add(
        kind=types.CONDITION_KIND_BLOCKED, peer_node_id="h2", transport=types.TRANSPORT_VXLAN, port=4789
    )
    status.keys.add(name="blue", waiting_for=["h2"]).scope.due_at.FromSeconds(9)
    return of_worker.Reading(of_worker.StoreReading(_host_reading(), status))


def families(reading: of_manager.Reading | of_worker.Reading) -> list[Metric]:
    """Return the metric families that a daemon serves for this reading."""
    return list(text_string_to_metric_families(expose(reading, Path(__file__).parent).decode()))
