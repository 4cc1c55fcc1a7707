"""A fixed sample swarm: objects of each kind, and responses to every read-only rpc."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import count
from typing import Any, Final

from google.protobuf.message import Message
from tests.support.tunnel_totals import sums_of
from tests.unit import local_raft

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.flows_pb2 import VERDICT_DENIED, Flow
from swarmnet.api.v1.images_pb2 import Image
from swarmnet.api.v1.usage_pb2 import TaskUsage
from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.compat.version import V0_9
from swarmnet.core.errors import NotFound
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.text.timestamps import duration, stamp

NOW_S: Final = 1_800_000_000
CLUSTER = "c" * 25
M1, M2, W1, W2 = "m1" + "0" * 23, "m2" + "0" * 23, "w1" + "0" * 23, "w2" + "0" * 23
NET_A, NET_B = "alpha" + "a" * 20, "beta0" + "b" * 20
WEB, LOGS = "web00" + "s" * 20, "logs0" + "s" * 20

_NO_SESSION: Final = "it has no session with the managers"
_NO_LISTENER: Final = "nothing listens on port 80, which it publishes"


def meta(id_: str, age_s: int = 7200) -> types.Meta:
    created = stamp(NOW_S - age_s)
    return types.Meta(id=id_, version=7, created_at=created, updated_at=created)


def _node(id_: str, manager_status: str = "", **fields: Any) -> control.NodeView:
    role = types.ROLE_MANAGER if manager_status else types.ROLE_WORKER
    capabilities = local_raft.capabilities(images=["host"], executors=["process"], kernel="6.1.0")
    described = {
        "state": types.NODE_STATE_READY,
        "capabilities": capabilities,
        "address": f"192.0.2.{id_[1]}:{2377 if manager_status else 7946}",
        "certificate_expires_at": stamp(NOW_S + 86400 * 60),
        **fields,
    }
    node = types.Node(meta=meta(id_), hostname=id_[:2], role=role, **described)
    return control.NodeView(node=node, manager_status=manager_status, self=id_ == M1)


NODES = [
    _node(M1, "Leader"),
    _node(M2, "Reachable"),
    _node(W1, data_path_address="192.0.2.21", labels={"zone": "a"}, host_manager_id=M1),
    _node(
        W2, state=types.NODE_STATE_DOWN, message="heartbeat failure", availability=types.AVAILABILITY_DRAIN
    ),
]
NETWORKS = [
    types.Network(meta=meta(NET_A), name="backend", driver="overlay", scope="swarm", vni=4096),
    types.Network(
        meta=meta(NET_B), name="my-multi-host-network", driver="overlay", scope="swarm", encrypted=True,
        subnets=[types.Subnet(cidr="10.0.1.0/24", gateway="10.0.1.1")], vni=4097, port=20001,
        labels={"team": "blue", "tier": "web"}, index=2, options={"encrypted": ""},
    ),
]  # fmt: skip


def _service(id_: str, name: str, running: int, desired: int, **fields: Any) -> control.ServiceView:
    spec = types.ServiceSpec(name=name, image="my-image", networks=[NET_B], **fields)
    service = types.Service(meta=meta(id_), spec=spec)
    return control.ServiceView(service=service, running=running, desired=desired)


SERVICES = [
    _service(LOGS, "logs", 1, 1, mode=types.SERVICE_MODE_GLOBAL, allow_from=[types.AllowRule(source="web")]),
    _service(WEB, "web", 2, 3, replicas=3, labels={"com.docker.stack.namespace": "shop", "tier": "web"},
             endpoint=types.EndpointSpec(ports=[types.PublishedPort(published=8080, target=80)])),
]  # fmt: skip
SERVICES[1].hints.append(_NO_LISTENER)


_TASK_PORTS = types.EndpointSpec(
    ports=[
        types.PublishedPort(published=8080, target=80),
        types.PublishedPort(published=9100, target=9101, mode=types.PUBLISH_MODE_HOST),
    ]
)


def _task(
    id_: str, slot: int, state: types.TaskState.ValueType, age_s: int = 7200, **fields: Any
) -> types.Task:
    described = {"desired_state": types.TASK_STATE_RUNNING, "node_id": W1, **fields}
    spec = types.ServiceSpec(name="web", image="my-image", endpoint=_TASK_PORTS)
    moment = stamp(NOW_S - age_s)
    return types.Task(
        meta=meta(id_, age_s), service_id=WEB, slot=slot, spec=spec, state=state, state_at=moment, **described
    )


TASKS = [
    _task("t1old" + "0" * 20, 1, types.TASK_STATE_FAILED, 86400 * 3, message="exit status 1", exit_code=1,
          desired_state=types.TASK_STATE_SHUTDOWN),
    _task("t1new" + "0" * 20, 1, types.TASK_STATE_RUNNING),
    _task("t2new" + "0" * 20, 2, types.TASK_STATE_PENDING, 200, node_id="",
          message="no node has the image my-image among those it can start"),
]  # fmt: skip
CONFIGS = [
    types.Config(meta=meta("conf0" + "c" * 20), name="site.conf", data=b"listen 80", labels={"a": "b"})
]
FLOW = Flow(
    source="web",
    destination="web",
    protocol=types.RULE_PROTOCOL_TCP,
    port=80,
    verdict=VERDICT_DENIED,
    packets=3,
    last_seen=stamp(NOW_S - 5),
)
SECRETS = [types.Secret(meta=meta("secr0" + "c" * 20), name="db-password")]
CLIENTS = [
    types.Client(id="clie0" + "n" * 20, name="graphs", read_only=True, made_by="root@m1",
                 created_at=stamp(NOW_S - 864000), renewed_at=stamp(NOW_S - 7200),
                 expires_at=stamp(NOW_S + 7776000)),
    types.Client(id="clie1" + "n" * 20, name="client-1", created_at=stamp(NOW_S - 60),
                 expires_at=stamp(NOW_S + 7776000)),
]  # fmt: skip


def _keys() -> list[control.KeyView]:
    gossip = types.KeyScope(
        meta=meta("gossip"), phase=types.ROTATION_PHASE_STABLE, due_at=stamp(NOW_S + 11 * 3600),
        epochs=[types.Epoch(number=1, role=types.EPOCH_ROLE_CURRENT)],
    )  # fmt: skip
    network = types.KeyScope(
        meta=meta(NET_B), phase=types.ROTATION_PHASE_PREPARE, reason="requested",
        epochs=[types.Epoch(number=3, role=types.EPOCH_ROLE_CURRENT),
                types.Epoch(number=4, role=types.EPOCH_ROLE_NEXT)],
    )  # fmt: skip
    return [
        control.KeyView(scope=gossip, name="gossip", entitled=[M1, M2, W1, W2]),
        control.KeyView(scope=network, name="my-multi-host-network", entitled=[W1], waiting_for=[W1]),
    ]


def _encryption() -> control.GetEncryptionResponse:
    def end(spi: int, packets: int, **counts: int) -> encryption.TunnelEnd:
        added = stamp(NOW_S - 7200)
        return encryption.TunnelEnd(spi=spi, packets=packets, bytes=100 * packets, added_at=added, **counts)

    tunnel = encryption.Tunnel(
        peer_node_id=W2, peer_hostname="w2", epoch=3, role=types.EPOCH_ROLE_CURRENT,
        outbound=end(0x00100013, 7), inbound=end(0x00100023, 5, replayed=2, not_authentic=4),
    )  # fmt: skip
    network = encryption.NetworkEncryption(
        network_id=NET_B, name="my-multi-host-network", sending=3, guarded=True, tunnels=[tunnel]
    )
    network.sums.CopyFrom(sums_of(network.tunnels))
    answered = encryption.NodeEncryption(
        node_id=W1,
        hostname="w1",
        networks=[network],
        counters={"XfrmInTmplMismatch": 20},
        firewall="nftables",
    )
    silent = encryption.NodeEncryption(node_id=W2, hostname="w2", error="no answer within 8 s")
    return control.GetEncryptionResponse(nodes=[answered, silent])


def _verified() -> control.VerifyEncryptionResponse:
    counts = {"sent": 10, "encrypted": 10, "decrypted": 10, "seen_out": 10, "seen_in": 10}
    peers = {W1: encryption.PeerProbes(peer_node_id=W2, peer_hostname="w2", **counts),
             W2: encryption.PeerProbes(peer_node_id=W1, peer_hostname="w1", **counts)}  # fmt: skip
    return control.VerifyEncryptionResponse(
        nodes=[
            encryption.NodeProbes(node_id=id_, hostname=id_[:2], peers=[peer]) for id_, peer in peers.items()
        ]
    )


def _raft() -> control.RaftStatus:
    members = [control.RaftMemberStatus(node_id=M1, hostname="m1", address="192.0.2.1:2377", reachable=True,
                                        match_index=4711),
               control.RaftMemberStatus(node_id=M2, hostname="m2", address="192.0.2.2:2377",
                                        absence=control.RAFT_ABSENCE_LOCKED)]  # fmt: skip
    members[0].last_heard.FromMilliseconds(100)
    return control.RaftStatus(
        node_id=M1, term=7, leader_id=M1, commit_index=4711, applied_index=4711, last_index=4711, last_term=7,
        snapshot_index=4096, snapshot_bytes=20480, journal_bytes=96256, journal_entries=616, members=members,
    )  # fmt: skip


def _health() -> control.GetHealthResponse:
    seen = [health.MemberSeen(node_id=W1, address="192.0.2.1:7946", state="alive"),
            health.MemberSeen(node_id=W2, address="192.0.2.2:7946", state="dead", version="1")]  # fmt: skip
    answered = health.NodeHealth(
        node_id=W1,
        hostname="w1",
        clock_ahead=duration(2.5),
        disk_sync=duration(0.004),
        members=seen,
        version="1.2.3",
    )
    silent = health.NodeHealth(node_id=W2, hostname="w2", error=_NO_SESSION)
    return control.GetHealthResponse(nodes=[answered, silent])


def _reach() -> control.TestConnectivityResponse:
    path = health.Reach(
        network="backend", peer_hostname="w2", source="10.0.0.3", destination="10.0.0.4", mtu=1450
    )
    narrow, open_ = health.Reach(), health.Reach()
    narrow.CopyFrom(path)
    narrow.network, narrow.answered = "narrow", True
    narrow.round_trip.CopyFrom(duration(0.0002))
    open_.CopyFrom(narrow)
    open_.network, open_.whole = "open", True
    return control.TestConnectivityResponse(
        nodes=[health.NodeReach(node_id=W1, hostname="w1", reaches=[path, narrow, open_])]
    )


VOLUMES = [
    Volume(
        name="data",
        node_id=W1,
        hostname="w1",
        executor="process",
        mountpoint="/state/volumes/data",
        labels={"team": "shop", "keep": ""},
        tasks=["web.1"],
    ),
    Volume(name="old", node_id=W1, hostname="w1", executor="docker", mountpoint="/docker/volumes/old/_data"),
]


IMAGES = [
    Image(
        name=name,
        id=f"sha256:{id_ * 32}",
        size_bytes=size,
        loaded_at=stamp(NOW_S - ago_s),
        node_id=node_id,
        hostname=node_id[:2],
        tasks=tasks,
    )
    for name, id_, size, ago_s, node_id, tasks in (
        ("my-app:2", "ab", 71_000_000, 7200, W1, ["web.1"]),
        ("my-app:2", "ab", 71_000_000, 7000, W2, ["web.2"]),
        ("registry.example:5000/tools/nginx:latest", "cd", 3_500_000_000, 90, W1, []),
    )
]


def _usage(moments_s: Iterator[int], _: Message) -> control.GetTaskUsageResponse:
    """Return usage that advances one second per call, with the first task at 25% CPU."""
    now_s = next(moments_s)
    busy = TaskUsage(
        task_id="t1web1t1web1t1web1t1web1t",
        name="web.1",
        hostname="w1",
        read_at=stamp(now_s),
        cpu=duration(now_s / 4),
        memory_bytes=48 << 20,
        memory_limit_bytes=64 << 20,
        received_bytes=1234567,
        sent_bytes=890,
        threads=3,
    )
    silent = TaskUsage(task_id="t2web2t2web2t2web2t2web2t", name="web.2", hostname="w2", error=_NO_SESSION)
    return control.GetTaskUsageResponse(tasks=[busy, silent])


def _by_ref(kind: str, found: Iterable[tuple[str, str, Message]]) -> Callable[[Any], Message]:
    """Return a handler that looks up an object by name, ID or ID prefix, as the managers do."""
    known = list(found)

    def answer(request: Any) -> Message:
        for id_, name, message in known:
            if request.ref == name or id_.startswith(request.ref):
                return message
        raise NotFound(f"{kind} {request.ref} not found", hint=f"Run `swarmnet {kind} ls` to list them.")

    return answer


def answers() -> Mapping[str, list[Any]]:
    """Return the scripted responses for `FakeSwarm.answers`."""
    cluster = types.Cluster(meta=meta(CLUSTER), cluster_version=V0_9)
    return {
        "GetCluster": [control.GetClusterResponse(cluster=cluster, leader_id=M1, managers=2, nodes=4)],
        "ListNodes": [control.ListNodesResponse(nodes=NODES)],
        "GetNode": [_by_ref("node", [(v.node.meta.id, v.node.hostname, v) for v in NODES])],
        "ListNetworks": [control.ListNetworksResponse(networks=NETWORKS)],
        "GetNetwork": [_by_ref("network", [(n.meta.id, n.name, n) for n in NETWORKS])],
        "ListServices": [control.ListServicesResponse(services=SERVICES)],
        "GetService": [_by_ref("service", [(v.service.meta.id, v.service.spec.name, v) for v in SERVICES])],
        "ListTasks": [control.ListTasksResponse(tasks=TASKS, hints={TASKS[1].meta.id: _NO_LISTENER})],
        "GetTask": [
            _by_ref(
                "task",
                [
                    (t.meta.id, task_name(t.spec.name, t.slot, t.node_id), t)
                    for t in sorted(TASKS, key=lambda t: t.state != types.TASK_STATE_RUNNING)
                ],
            )
        ],
        "ListConfigs": [control.ListConfigsResponse(configs=CONFIGS)],
        "GetConfig": [_by_ref("config", [(c.meta.id, c.name, c) for c in CONFIGS])],
        "ListSecrets": [control.ListSecretsResponse(secrets=SECRETS)],
        "GetSecret": [_by_ref("secret", [(s.meta.id, s.name, s) for s in SECRETS])],
        "ListClients": [control.ListClientsResponse(clients=CLIENTS)],
        "ListEvents": [control.ListEventsResponse()],
        "ListKeys": [control.ListKeysResponse(keys=_keys())],
        "GetEncryption": [_encryption()],
        "VerifyEncryption": [_verified()],
        "GetRaftStatus": [_raft()],
        "GetHealth": [_health()],
        "TestConnectivity": [_reach()],
        "ListVolumes": [control.ListVolumesResponse(volumes=VOLUMES, warnings=[f"node w2: {_NO_SESSION}"])],
        "ListImages": [control.ListImagesResponse(images=IMAGES, warnings=[f"node w2: {_NO_SESSION}"])],
        "GetVolume": [_by_ref("volume", [("", each.name, each) for each in VOLUMES])],
        "ConfirmApplied": [control.ConfirmAppliedResponse(unconfirmed=[
            control.UnconfirmedNode(node_id="2" * 25, hostname="w2", reason="it is down")
        ])],
        "ConfirmPolicy": [control.ConfirmPolicyResponse()],
        "ListFlows": [control.ListFlowsResponse(flows=[FLOW])],
        "GetTaskUsage": [partial(_usage, count(1))],
        "GetInfo": [local.LocalInfo(version="1.2.3", role=types.ROLE_MANAGER, state="active", node_id=M1,
                                    cluster_id=CLUSTER)],
    }  # fmt: skip


def events() -> list[types.Event]:
    """Return two events: the start of a key rotation, and a node going down."""
    subject = types.EventSubject(id=NET_B, name="my-multi-host-network", epoch=4)
    return [
        types.Event(meta=meta("e1", 60), type=types.EVENT_TYPE_KEY, action="create", subjects=[subject],
                    reason="requested"),
        types.Event(meta=meta("e2", 30), type=types.EVENT_TYPE_NODE, action="down",
                    subjects=[types.EventSubject(id=W2, name="w2")], reason="heartbeat failure"),
    ]  # fmt: skip
