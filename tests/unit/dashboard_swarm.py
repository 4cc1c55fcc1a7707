"""Synthetic swarms of any size for dashboard tests."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from tests.unit import local_raft
from tests.unit.sample_swarm import NOW_S, meta

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.cli.doctor.swarm_health import Swarm
from swarmnet.core.compat.wording import TASK_RESTART_DELAY
from swarmnet.core.text.timestamps import duration, stamp

EPOCH: Final = 7
SERVICES: Final = ("web", "api", "cache", "jobs")
_IMAGES: Final = ("nginx:1.27", "registry.example.com/shop/api:2.14.1", "redis:7", "host")
_GIB: Final = 1 << 30
_VERDICTS: Final = {">": flows.VERDICT_ALLOWED, "!": flows.VERDICT_DENIED, "?": flows.VERDICT_WOULD_DENY}
THREE_TIERS: Final = "web>api:80 api>cache:6379 web!cache:6379"
THIRTY_SERVICES: Final = """
    @attached>proxy:443 @unknown!proxy:22 proxy>web:80,443 proxy>admin:8443 proxy>api:80,443,8080,9090,9091
    web>api:80 web>search:9200 web>cache:6379 web!db:5432 admin>users:8000 admin?reports:8000 api>users:8000
    api>orders:8000 api!orders:22 api>catalog:8000 api>cart:8000 api>search:9200 users>users-db:5432
    users>mail:25 cart>cache:6379 catalog>db:5432 catalog>images:8000 images>storage:9000 orders>db:5432
    orders>payments:8000 payments>orders:8000 orders>queue:5672 orders>stock:8000 stock>db:5432
    jobs>queue:5672 jobs>mail:25 jobs>shipping:8000 shipping>stock:8000 payments>ledger:5432
    payments>pay.example.com:443 mail!203.0.113.9:25 search>search:9300 db>db:5432 reports>warehouse:9000
    cache!api:80 web>recommendations-for-returning-customers-blue:8000
    web>recommendations-for-returning-customers-green:8000 monitor>proxy:9100 monitor?jobs:9100
    cron>jobs:8000 cron>exports:8000 backup migrate
"""


def snapshot(workers: int) -> Snapshot:
    """Return a healthy swarm: three managers, the workers, two encrypted networks and a plain one."""
    nodes = [_node(f"m{i}", types.ROLE_MANAGER) for i in (1, 2, 3)]
    nodes += [_node(f"w{i}", types.ROLE_WORKER) for i in range(1, workers + 1)]
    held = {
        "backend": [each.node.meta.id for each in nodes[3:]],
        "payments": [each.node.meta.id for each in nodes[3 : 3 + max(2, workers // 5)]],
    }
    networks = [
        types.Network(
            meta=meta(f"net{i}"),
            name=name,
            encrypted=name in held,
            subnets=[types.Subnet(cidr=f"10.0.{i}.0/24")],
        )
        for i, name in enumerate((*held, "metrics"), 1)
    ]
    ids = {each.name: each.meta.id for each in networks}
    tasks = list(_tasks([each.node.meta.id for each in nodes[3:]], ids, set(held["payments"])))
    return Snapshot(
        Swarm(
            _raft(nodes[:3]),
            types.Cluster(meta=meta("cluster")),
            nodes,
            networks,
            [_service(name, tasks, ids) for name in SERVICES],
            [
                _key("gossip", "gossip", [each.node.meta.id for each in nodes], 1),
                *(_key(ids[name], name, holders, i + 2) for i, (name, holders) in enumerate(held.items())),
                _key(ids["metrics"], "metrics", [], 1),
            ],
        ),
        tasks,
        control.GetEncryptionResponse(nodes=list(_kernels({ids[name]: held[name] for name in held}))),
        _health([each.node for each in nodes[3:]], NOW_S + 30),
        _health([each.node for each in nodes[3:]], NOW_S + 15),
        current_at=NOW_S,
        expires_at=NOW_S + 3600,
    )


def with_flows(swarm: Snapshot, application: str, network: str = "backend") -> Snapshot:
    """Return the snapshot with the services and flows of `application` on a network that enforces a policy.

    Each word is a service without flows, or `SOURCE>DESTINATION:PORTS`. `!` instead of `>` means denied, and
    `?` would-deny. A destination with a dot is outside the swarm.
    """
    chosen = next(each for each in swarm.swarm.networks if each.name == network)
    chosen.options["policy"] = "enforce"
    recorded, names = control.ListFlowsResponse(), set()
    for word in application.split():
        if not (flow := re.fullmatch(r"(.+)([>!?])(.+):([\d,]+)", word)):
            names.add(word)
            continue
        source, verdict, destination, ports = flow.groups()
        names |= {source, destination}
        for port in ports.split(","):
            recorded.flows.add(
                source=source,
                destination=destination,
                protocol=types.RULE_PROTOCOL_TCP,
                port=int(port),
                verdict=_VERDICTS[verdict],
                egress="." in destination,
                last_seen=stamp(NOW_S - 300),
            )
    services = list(swarm.swarm.services)
    for name in sorted(names - set(SERVICES)):
        if not re.search("[@.]", name):
            spec = types.ServiceSpec(name=name, image="host", replicas=1, networks=[chosen.meta.id])
            service = types.Service(meta=meta(name), spec=spec)
            services.append(control.ServiceView(service=service, running=1, desired=1))
    return replace(swarm, swarm=replace(swarm.swarm, services=services), flows={chosen.meta.id: recorded})


def crash(swarm: Snapshot, service: str, times: int, message: str) -> None:
    """Add `times` failed attempts of the service's first task, and leave it waiting for a restart."""
    task = next(each for each in swarm.tasks if each.spec.name == service)
    ended = []
    for i in range(times):
        attempt = types.Task()
        attempt.CopyFrom(task)
        attempt.meta.id = f"{service}-ended-{i}"
        attempt.state, attempt.message = types.TASK_STATE_FAILED, message
        attempt.state_at.CopyFrom(stamp(NOW_S - 3 - 100 * i))
        ended.append(attempt)
    assert isinstance(swarm.tasks, list)
    swarm.tasks.extend(ended)
    task.state, task.message = types.TASK_STATE_PENDING, TASK_RESTART_DELAY
    next(each for each in swarm.swarm.services if each.service.spec.name == service).running -= 1


def with_exit(swarm: Snapshot, condition: types.RestartCondition.ValueType) -> Snapshot:
    """Return the snapshot with a task of the service `jobs` that has exited with 0."""
    view = swarm.swarm.services[SERVICES.index("jobs")]
    view.service.spec.restart.condition = condition
    view.desired = view.service.spec.replicas = 1
    task = types.Task(
        meta=meta("jobs1"),
        service_id="jobs",
        slot=1,
        node_id="w1-id",
        spec=view.service.spec,
        state=types.TASK_STATE_COMPLETE,
        desired_state=types.TASK_STATE_RUNNING,
        state_at=stamp(NOW_S - 3),
    )
    return replace(swarm, tasks=[*swarm.tasks, task])


def _node(name: str, role: types.Role.ValueType) -> control.NodeView:
    node = types.Node(
        meta=meta(f"{name}-id"),
        hostname=name,
        role=role,
        state=types.NODE_STATE_READY,
        address=f"192.0.2.{name[1:]}:7946",
        capabilities=local_raft.capabilities(),
    )
    return control.NodeView(node=node)


def _tasks(workers: Sequence[str], networks: dict[str, str], payments: set[str]) -> Iterator[types.Task]:
    """Yield one to three tasks for each worker."""
    slots = dict.fromkeys(SERVICES, 0)
    for i, node in enumerate(workers):
        for service in SERVICES[: 1 + (i * 7 + 1) % 3]:
            slots[service] += 1
            on = ["backend", *(["payments"] if service == "web" and node in payments else [])]
            on += ["metrics"] if service == "cache" else []
            yield types.Task(
                meta=meta(f"{service}{slots[service]}"),
                service_id=service,
                slot=slots[service],
                node_id=node,
                spec=types.ServiceSpec(
                    name=service, env=["PASSWORD=hunter2"], command=["serve", "--key=hunter2"]
                ),
                state=types.TASK_STATE_RUNNING,
                attachments=[types.Attachment(network_id=networks[each]) for each in on],
            )


def _service(name: str, tasks: Sequence[types.Task], networks: dict[str, str]) -> control.ServiceView:
    running = sum(each.spec.name == name for each in tasks)
    spec = types.ServiceSpec(
        name=name,
        image=_IMAGES[SERVICES.index(name)],
        env=["PASSWORD=hunter2"],
        replicas=running,
        networks=[networks["backend"]],
    )
    if name == "web":
        spec.endpoint.ports.add(published=8080, target=80)
    return control.ServiceView(
        service=types.Service(meta=meta(name), spec=spec), running=running, desired=running
    )


def _key(id_: str, name: str, holders: Sequence[str], hours: int) -> control.KeyView:
    scope = types.KeyScope(
        meta=meta(id_),
        epochs=[types.Epoch(number=EPOCH, role=types.EPOCH_ROLE_CURRENT)],
        due_at=stamp(NOW_S + hours * 3599),
        phase_started_at=stamp(NOW_S - 60),
    )
    return control.KeyView(scope=scope, name=name, entitled=holders)


def _kernels(held: dict[str, list[str]]) -> Iterator[encryption.NodeEncryption]:
    end = encryption.TunnelEnd(spi=1, packets=5)
    for node in sorted({each for holders in held.values() for each in holders}):
        networks = [
            encryption.NetworkEncryption(
                network_id=network,
                sending=EPOCH,
                guarded=True,
                tunnels=[
                    encryption.Tunnel(peer_node_id=peer, epoch=EPOCH, outbound=end, inbound=end)
                    for peer in holders
                    if peer != node
                ],
            )
            for network, holders in held.items()
            if node in holders
        ]
        yield encryption.NodeEncryption(node_id=node, networks=networks)


def _raft(managers: Sequence[control.NodeView]) -> control.RaftStatus:
    members = [
        control.RaftMemberStatus(
            node_id=manager.node.meta.id, hostname=manager.node.hostname, reachable=True, match_index=4711
        )
        for manager in managers
    ]
    leader = members[0].node_id
    return control.RaftStatus(node_id=leader, leader_id=leader, term=3, applied_index=4711, members=members)


def _health(workers: Sequence[types.Node], at_s: int) -> control.GetHealthResponse:
    seen = [health.MemberSeen(node_id=each.meta.id, state="alive", version="1") for each in workers]
    return control.GetHealthResponse(
        nodes=[
            health.NodeHealth(
                node_id=worker.meta.id,
                hostname=worker.hostname,
                members=seen,
                version="1",
                disk_sync=duration(0.001),
                clock=stamp(at_s),
                use=health.HostUse(
                    busy=duration((at_s - NOW_S) * (1 + i % 5)),
                    idle=duration((at_s - NOW_S) * 7),
                    memory_bytes=(3 + i % 4) * _GIB,
                    memory_total_bytes=8 * _GIB,
                ),
                disk=health.DiskRoom(free_bytes=(30 + i % 9) * _GIB, low_bytes=_GIB, total_bytes=64 * _GIB),
            )
            for i, worker in enumerate(workers)
        ]
    )
