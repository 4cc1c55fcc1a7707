"""Generator of a sealed backup of a swarm of any size, which avoids one API call per object.

The state is as the control loops would have left it, so a restored swarm has no pending work
(tests/unit/repo/test_bench_size.py).
"""

import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from ipaddress import ip_address, ip_network
from itertools import cycle, islice
from typing import Final

from bench.keys.simulated_worker import hello

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core import backup
from swarmnet.core.ids import make_id, make_task_id
from swarmnet.core.network.addressing.networks import set_index
from swarmnet.core.network.endpoints import Endpoint, mac_of, sign_all
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Applied, Object, State, Transaction
from swarmnet.core.text.timestamps import duration, seconds, stamp
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.network.keymanager import create_scope
from swarmnet.manager.transitions.cluster_creation import create_cluster, parse_cluster_options

STARTUP_HEARTBEAT_S: Final = 60.0
"""The heartbeat period until all workers have connected, which takes more than three default periods."""
_BATCH_SIZE: Final = 200


@dataclass(frozen=True, slots=True)
class Shape:
    """The size of a swarm. Services are spread over encrypted networks, and tasks over the workers."""

    workers: int
    networks: int = 10
    services: int = 10
    replicas: int = 0
    """Replicas per service."""
    images: int = 1
    """Images that each worker reports."""

    def tenth(self) -> Shape:
        """Return a shape with a tenth of the workers, networks and services."""
        workers, networks, services = (
            max(each // 10, 1) for each in (self.workers, self.networks, self.services)
        )
        return replace(self, workers=workers, networks=networks, services=services)

    def describe(self) -> str:
        tasks = self.services * self.replicas
        return f"{self.networks} networks, {self.services} services, {tasks} tasks, {self.workers} workers"


@dataclass(slots=True)
class GeneratedState:
    """A generated cluster state and its certificate authority."""

    state: State
    authority: Authority
    cluster_id: str
    workers: list[types.Node] = field(default_factory=list)

    def commit(self, decide: Callable[[Transaction], object]) -> None:
        transaction = Transaction(self.state)
        decide(transaction)
        command = transaction.command(stamp(time.time()))
        if command is not None:
            outcome = self.state.apply(self.state.index + 1, command.SerializeToString())
            assert isinstance(outcome, Applied), outcome

    def put(self, objects: Iterable[Object]) -> None:
        left = iter(objects)
        while batch := list(islice(left, _BATCH_SIZE)):
            self.commit(partial(_put_all, batch))

    def sealed(self, key: SecretBytes) -> bytes:
        """Return the contents of a backup file of the state."""
        header = BackupHeader(
            cluster_id=self.cluster_id, index=self.state.index, created_at=stamp(time.time())
        )
        return b"".join(backup.seal(header, self.state.freeze()(), key))


def make(shape: Shape) -> GeneratedState:
    """Generate the state of a swarm. Takes a few seconds for 30,000 tasks."""
    cluster_id = _new_id()
    generated = GeneratedState(new_state(), Authority.create(cluster_id, datetime.now(UTC)), cluster_id)
    manager = types.Node(meta=types.Meta(id=_new_id()), role=types.ROLE_MANAGER, hostname="gone")
    options = parse_cluster_options(local.InitRequest())
    generated.commit(
        lambda transaction: create_cluster(
            transaction,
            time.time(),
            cluster_id=cluster_id,
            authority=generated.authority,
            options=options,
            node=manager,
        )
    )
    generated.put(_worker(number, shape) for number in range(1, shape.workers + 1))
    generated.workers = [each for each in generated.state.all(types.Node) if each.role == types.ROLE_WORKER]
    networks = [_network(number) for number in range(1, shape.networks + 1)]
    generated.put(networks)
    generated.commit(lambda transaction: _settle_cluster(transaction, shape))
    period_s = seconds(options.rotation_period)
    for network in networks:
        scope_id = network.meta.id
        generated.commit(partial(create_scope, scope_id=scope_id, now=time.time(), period_s=period_s))
    _add_services(generated, shape, networks)
    return generated


def _put_all(objects: Iterable[Object], transaction: Transaction) -> None:
    for item in objects:
        transaction.put(item)


def _new_id() -> str:
    return make_id(secrets.token_bytes(16))


def _settle_cluster(transaction: Transaction, shape: Shape) -> None:
    cluster = transaction.edit(transaction.cluster())
    cluster.last_node_index = shape.workers + 1
    cluster.last_network_index = shape.networks
    cluster.heartbeat_period.CopyFrom(duration(STARTUP_HEARTBEAT_S))
    transaction.put(cluster)


def _worker(number: int, shape: Shape) -> types.Node:
    """Return the node object that matches the Hello of worker `number`."""
    greeting = hello(number, shape.images)
    return types.Node(
        meta=types.Meta(id=_new_id()),
        role=types.ROLE_WORKER,
        hostname=greeting.hostname,
        index=number + 1,
        state=types.NODE_STATE_READY,
        address=greeting.gossip_address,
        data_path_address=greeting.data_path_address,
        capabilities=greeting.capabilities,
        pair_key=greeting.pair_key,
        signing_key=greeting.signing_key,
    )


def _network(number: int) -> types.Network:
    network = types.Network(
        meta=types.Meta(id=_new_id()),
        name=f"n{number}",
        driver="overlay",
        encrypted=True,
        options={"encrypted": ""},
        scope="swarm",
        subnets=[
            types.Subnet(
                cidr=f"10.{number >> 8}.{number & 255}.0/24", gateway=f"10.{number >> 8}.{number & 255}.1"
            )
        ],
    )
    set_index(network, number)
    return network


def _addresses(cidr: str) -> Iterator[str]:
    """Return a subnet's host addresses, except the first, which is the gateway."""
    network = ip_network(cidr)
    return (f"{each}/{network.prefixlen}" for each in islice(network.hosts(), 1, None))


def _add_services(generated: GeneratedState, shape: Shape, networks: list[types.Network]) -> None:
    """Add the services and their running tasks."""
    signing_key = SecretBytes(secrets_of(Transaction(generated.state)).endpoint_private_key)
    free = {each.meta.id: _addresses(each.subnets[0].cidr) for each in networks}
    nodes = cycle(each.meta.id for each in generated.workers)
    services, tasks = [], []
    for number in range(1, shape.services + 1):
        network_id = networks[number % len(networks)].meta.id
        spec = types.ServiceSpec(
            name=f"s{number}", image="host", command=["x"], replicas=shape.replicas, networks=[network_id]
        )
        service = types.Service(meta=types.Meta(id=_new_id()), spec=spec, spec_version=1)
        service.virtual_addresses.add(network_id=network_id, address=next(free[network_id]))
        services.append(service)
        tasks += _tasks(service, free[network_id], nodes, signing_key)
    generated.put(services)
    generated.put(tasks)


def _tasks(
    service: types.Service, free: Iterator[str], nodes: Iterator[str], signing_key: SecretBytes
) -> list[types.Task]:
    now = stamp(time.time())
    (network_id,) = service.spec.networks
    tasks, endpoints = [], []
    for slot in range(1, service.spec.replicas + 1):
        task = types.Task(
            meta=types.Meta(id=make_task_id(secrets.token_bytes(16), service.meta.id)),
            service_id=service.meta.id,
            slot=slot,
            node_id=next(nodes),
            spec=service.spec,
            spec_version=1,
            state=types.TASK_STATE_RUNNING,
            desired_state=types.TASK_STATE_RUNNING,
            state_at=now,
            started_at=now,
        )
        address = next(free)
        bare = address.split("/", maxsplit=1)[0]
        task.attachments.add(network_id=network_id, address=address, mac=mac_of(bare))
        endpoints.append(Endpoint(network_id, task.meta.id, ip_address(bare), mac_of(bare), task.node_id))
        tasks.append(task)
    for task, signature in zip(tasks, sign_all(signing_key, endpoints), strict=True):
        task.attachments[0].signature = signature
    return tasks
