"""Only the routing mesh reaches a task on the ingress network, and only on its published ports."""

import select
import socket
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from typing import NamedTuple

import pytest
from tests.kernel.hosts import NETWORK, TASK_PORT, Host, Lab, desired, silent, task_id, task_ip
from tests.kernel.test_published_ports import SUBNET_V6, add_ipv6
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, RetiredBackend
from swarmnet.core.network.datapath.desired import Desired, network_name
from swarmnet.core.network.datapath.ingress import MAX_MESH_TASKS
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.worker.network import abilities
from swarmnet.worker.network.firewall.xtables import XtablesNat
from swarmnet.worker.network.nat.nftables_nat import OldNftablesNat
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.overlay.namespaces import Namespaces

MESH, SHOP, OTHER = 1, 2, 3
"""The slots of the tasks on each worker. The shop on w1 publishes TASK_PORT as PUBLISHED."""
PUBLISHED, PRIVATE = 8080, 5432
TCP_REPAIR = 19
PORTS = frozenset({("tcp", TASK_PORT), ("udp", TASK_PORT)})


class Swarm(NamedTuple):
    one: Host
    two: Host
    client: Host
    translates_ipv6: bool


def addresses(host: Host, slot: int) -> tuple[str, str]:
    return task_ip(host, slot), paired_ipv6(task_ip(host, slot), SUBNET_V6)


def wanted(swarm: Swarm, host: Host, ports: frozenset[tuple[str, int]] = PORTS) -> Desired:
    peer = swarm.two if host is swarm.one else swarm.one
    plain = desired(host, peer, encrypted=False, slots=3)
    (network,) = plain.networks
    subnets, macs = (*network.subnets, str(SUBNET_V6)), frozenset({mac_of(task_ip(peer, MESH))})
    mesh, *others = (
        replace(
            task,
            endpoints=(replace(endpoint, addresses=(*endpoint.addresses, f"{addresses(host, slot)[1]}/64")),),
        )
        for slot, task in enumerate(plain.sandboxes, 1)
        for endpoint in task.endpoints
    )
    mesh = replace(
        mesh,
        is_mesh=True,
        egress=True,
        ports=tuple(
            MeshPort(each, PUBLISHED, TASK_PORT, addresses(swarm.one, SHOP)) for each in ("tcp", "udp")
        ),
        host_ports=tuple(HostPort(each, PUBLISHED, PUBLISHED) for each in ("tcp", "udp")),
    )
    tasks = (mesh, *(replace(each, ingress_ports=ports) for each in others))
    return replace(plain, networks=(replace(network, subnets=subnets, mesh=macs),), sandboxes=tasks)


def unfiltered(state: Desired) -> Desired:
    """Return the desired state of a previous release, which has no ingress filters."""
    return replace(state, networks=tuple(replace(each, mesh=None) for each in state.networks))


@pytest.fixture(
    params=["nftables", "nftables-1.0.2", "iptables", pytest.param("uml", marks=pytest.mark.kernel)]
)
def swarm(lab: Lab, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Swarm:
    """Two workers whose ingress network has no filters yet."""
    if request.param == "iptables":
        monkeypatch.setattr(abilities, "BACK_ENDS", [XtablesNat])
    elif request.param == "nftables-1.0.2":
        monkeypatch.setattr(abilities, "BACK_ENDS", [OldNftablesNat])
    made = Swarm(lab.host("w1"), lab.host("w2"), lab.bare("x"), request.param.startswith("nftables"))
    for host in (made.one, made.two):
        assert host.apply(unfiltered(wanted(made, host))).sandboxes == {}
    return made


@contextmanager
def inside(host: Host, name: str) -> Iterator[None]:
    with Namespaces(host.datapath.sandbox_namespace("").parent).entered(name):
        yield


def in_task(host: Host, slot: int) -> AbstractContextManager[None]:
    return inside(host, host.datapath.sandbox_namespace(task_id(host, slot)).name)


def bound(host: Host, slot: int, address: str, port: int, kind: int) -> socket.socket:
    with in_task(host, slot):
        made = socket.socket(family_of(address), kind)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((address, port))
    made.settimeout(TIMEOUT_S)
    if kind == socket.SOCK_STREAM:
        made.listen()
    return made


def assert_reaches_shop(swarm: Swarm, host: Host, slot: int, port: int, *, expected: bool) -> None:
    """Assert for TCP and UDP of both IP versions whether the task reaches that port of the shop on w1."""
    with ExitStack() as stack:
        servers = []
        for address in addresses(swarm.one, SHOP):
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                servers.append(stack.enter_context(bound(swarm.one, SHOP, address, port, kind)))
                with in_task(host, slot):
                    client = stack.enter_context(socket.socket(family_of(address), kind))
                client.setblocking(False)
                client.connect_ex((address, port))
                if kind == socket.SOCK_DGRAM:
                    client.send(bytes(4000))
        if expected:
            assert all(select.select([each], [], [], TIMEOUT_S)[0] for each in servers)
        else:
            assert select.select(servers, [], [], 0.2)[0] == []


def test_only_the_mesh_reaches_a_task_and_only_on_published_ports(swarm: Swarm) -> None:
    """The worker w2 stays unfiltered, as in a rolling upgrade, until the end."""
    one, two = swarm.one, swarm.two
    for host in (one, two):
        assert_reaches_shop(swarm, host, OTHER, PRIVATE, expected=True)
    with bound(one, SHOP, task_ip(one, SHOP), TASK_PORT, socket.SOCK_STREAM) as server:
        client = swarm.client.here(lambda: socket.create_connection((two.address, PUBLISHED), TIMEOUT_S))
        accepted = server.accept()[0]
    with client, accepted:
        one.restart()
        assert one.apply(wanted(swarm, one)).sandboxes == {}
        for host in (one, two):
            assert_reaches_shop(swarm, host, MESH, TASK_PORT, expected=True)
            for slot, port in ((MESH, PRIVATE), (OTHER, TASK_PORT)):
                assert_reaches_shop(swarm, host, slot, port, expected=False)
        assert two.apply(wanted(swarm, two)).sandboxes == {}
        assert_published(swarm)

        assert one.apply(wanted(swarm, one, frozenset())).sandboxes == {}
        assert_reaches_shop(swarm, two, MESH, TASK_PORT, expected=False)
        client.sendall(b"in progress")
        assert accepted.recv(100) == b"in progress"


def assert_published(swarm: Swarm) -> None:
    """Check that an external client gets a reply through each worker."""
    add_ipv6(swarm.client)
    for host in (swarm.one, swarm.two):
        ends = zip((host.address, add_ipv6(host)), addresses(swarm.one, SHOP), strict=True)
        for public, private in list(ends)[: 1 + swarm.translates_ipv6]:
            with swarm.client.lab.namespaces.entered(swarm.client.name):
                client = socket.socket(family_of(public), socket.SOCK_DGRAM)
            with client, bound(swarm.one, SHOP, private, TASK_PORT, socket.SOCK_DGRAM) as server:
                client.settimeout(TIMEOUT_S)
                client.sendto(bytes(1200), (public, PUBLISHED))
                server.sendto(*server.recvfrom(5000))
                assert len(client.recv(5000)) == 1200


@pytest.mark.parametrize("swarm", ["nftables"], indirect=True)
def test_mesh_of_a_narrow_node_gets_segments_that_reach_it(swarm: Swarm) -> None:
    """Other nodes keep their MTU if the narrow one is drained."""
    narrow = wanted(swarm, swarm.two)
    swarm.two.apply(replace(narrow, networks=(replace(narrow.networks[0], path_mtu=1300),)))
    with (
        bound(swarm.one, SHOP, "0.0.0.0", TASK_PORT, socket.SOCK_STREAM) as server,
        swarm.client.here(lambda: socket.create_connection((swarm.two.address, PUBLISHED), TIMEOUT_S)),
        server.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1300 - 40


def test_a_mesh_task_forwards_nothing_for_other_tasks(swarm: Swarm) -> None:
    one = swarm.one
    assert one.apply(wanted(swarm, one)).sandboxes == {}
    for shop, mesh in zip(addresses(one, SHOP), addresses(one, MESH), strict=True):
        with in_task(one, OTHER):
            subprocess.run(["ip", "route", "add", shop, "via", mesh], check=True)
            client = socket.socket(family_of(shop), socket.SOCK_DGRAM)
        with (
            client,
            bound(one, SHOP, shop, TASK_PORT, socket.SOCK_DGRAM) as server,
            bound(one, MESH, mesh, PUBLISHED, socket.SOCK_DGRAM) as untranslated,
        ):
            client.sendto(b"through the mesh", (shop, TASK_PORT))
            client.sendto(b"to the mesh", (mesh, PUBLISHED))
            assert untranslated.recv(100) == b"to the mesh"
            assert silent(server, 0.2)


@pytest.mark.parametrize("swarm", ["nftables"], indirect=True)
def test_the_filters_of_the_largest_mesh_are_adopted_and_repaired(swarm: Swarm) -> None:
    one, two = swarm.one, swarm.two
    state = wanted(swarm, one, PORTS | {(each, 10000 + n) for each in ("tcp", "udp") for n in range(249)})
    (network,) = state.networks
    macs = {mac_of(f"{9 + 2 * (n % 2)}.0.{n // 256}.{n % 256}") for n in range(MAX_MESH_TASKS - 1)}
    state = replace(state, networks=(replace(network, mesh=frozenset({*macs, mac_of(task_ip(two, MESH))})),))
    assert one.apply(state).sandboxes == {}
    assert one.run(one.datapath.reconcile()).repairs == {}
    port = one.datapath.sandbox_namespace(task_id(one, SHOP)).name
    for damage in ("tc qdisc del dev vx0 clsact", f"bridge link set dev {port} isolated off"):
        with inside(one, network_name(NETWORK)):
            subprocess.run(damage.split(), check=True)
        assert "ingress filter reinstalled" in one.run(one.datapath.reconcile()).repairs[NETWORK]
    assert_reaches_shop(swarm, two, MESH, TASK_PORT, expected=True)
    for host in (one, two):
        assert_reaches_shop(swarm, host, OTHER, TASK_PORT, expected=False)


def keeping_addresses(state: Desired, *, egress: bool, keep: bool = True) -> Desired:
    mesh, *others = state.sandboxes
    mesh = replace(mesh, ports=tuple(replace(each, keep_client_address=keep) for each in mesh.ports))
    others = [replace(each, egress=egress, client_ports=PORTS if keep else frozenset()) for each in others]
    return replace(state, sandboxes=(mesh, *others))


def sources_seen(swarm: Swarm, address: str) -> set[str]:
    """Exchange large messages with the shop over TCP and UDP, and return the client addresses that it saw."""
    wildcard = "::" if ":" in address else "0.0.0.0"
    with (
        bound(swarm.one, SHOP, wildcard, TASK_PORT, socket.SOCK_STREAM) as listener,
        swarm.client.here(lambda: socket.create_connection((address, PUBLISHED), TIMEOUT_S)) as stream,
        listener.accept()[0] as accepted,
        stream.makefile("rb") as reader,
        bound(swarm.one, SHOP, wildcard, TASK_PORT, socket.SOCK_DGRAM) as server,
        swarm.client.here(lambda: socket.socket(family_of(address), socket.SOCK_DGRAM)) as client,
    ):
        accepted.sendall(bytes(20_000))
        assert len(reader.read(20_000)) == 20_000
        client.settimeout(TIMEOUT_S)
        client.connect((address, PUBLISHED))
        for size in (10, 1440, 4000):
            client.send(bytes(10 if ":" in address or size == 1440 else size))  # needs no path MTU discovery
            _, source = server.recvfrom(5000)
            server.sendto(bytes(size), source)
            assert len(client.recv(5000)) == size
        return {accepted.getpeername()[0], source[0]}


@pytest.mark.parametrize("egress", [True, False], ids=["egress", "internal"])
def test_task_sees_the_clients_address_through_any_node(swarm: Swarm, egress: bool) -> None:
    hosts = swarm.one, swarm.two
    for host in hosts:
        assert host.apply(keeping_addresses(wanted(swarm, host), egress=egress)).sandboxes == {}
    for host in hosts:
        assert sources_seen(swarm, host.address) == {swarm.client.address}
    if swarm.translates_ipv6:
        client = add_ipv6(swarm.client)
        assert sources_seen(swarm, add_ipv6(swarm.two)) == {client}
    assert swarm.one.run(swarm.one.datapath.reconcile()).repairs == {}
    assert_reaches_shop(swarm, swarm.two, MESH, PRIVATE, expected=False)

    with bound(swarm.one, SHOP, "0.0.0.0", TASK_PORT, socket.SOCK_STREAM) as server:
        stream = swarm.client.here(
            lambda: socket.create_connection((swarm.two.address, PUBLISHED), TIMEOUT_S)
        )
        accepted = server.accept()[0]
    with stream, accepted:
        for keep in (True, False):
            swarm.one.restart()
            for host in hosts:
                assert (
                    host.apply(keeping_addresses(wanted(swarm, host), egress=egress, keep=keep)).sandboxes
                    == {}
                )
            accepted.sendall(b"in progress")
            assert stream.recv(100) == b"in progress"
    assert sources_seen(swarm, swarm.two.address) == {task_ip(swarm.two, MESH)}


def assert_one_port_reaches_both(swarm: Swarm, nodes: list[str], client_address: str, port: int) -> None:
    """Assert that flows from one client port to both nodes each get their own replies, over TCP and UDP."""
    wildcard = "::" if ":" in client_address else "0.0.0.0"
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with ExitStack() as stack:
            server = stack.enter_context(bound(swarm.one, SHOP, wildcard, TASK_PORT, kind))
            flows = []
            for node in nodes:
                with swarm.client.lab.namespaces.entered(swarm.client.name):
                    client = stack.enter_context(socket.socket(family_of(node), kind))
                client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                client.settimeout(TIMEOUT_S)
                client.bind((client_address, port))
                client.connect((node, PUBLISHED))
                client.send(b"request")
                end, peer = server.accept() if kind == socket.SOCK_STREAM else (server, server.recvfrom(9)[1])
                flows.append((node.encode(), client, stack.enter_context(end), peer))
            for text, client, end, peer in flows:
                end.sendto(text, peer)
                assert (client.recv(100), peer[0]) == (text, client_address)


@pytest.mark.parametrize("swarm", ["nftables", "iptables"], indirect=True)
def test_kept_client_may_use_one_source_port_for_two_nodes(swarm: Swarm) -> None:
    hosts = swarm.one, swarm.two
    for host in hosts:
        assert host.apply(keeping_addresses(wanted(swarm, host), egress=True)).sandboxes == {}
    nodes = [each.address for each in hosts]
    assert_one_port_reaches_both(swarm, nodes, swarm.client.address, 20000)
    damage = "nft delete table inet swarmnet-zones" if swarm.translates_ipv6 else "iptables-legacy -t raw -F"
    with in_task(swarm.one, SHOP):
        subprocess.run(damage.split(), check=True)
    assert swarm.one.run(swarm.one.datapath.reconcile()).repairs
    assert_one_port_reaches_both(swarm, nodes, swarm.client.address, 20001)
    if swarm.translates_ipv6:
        assert_one_port_reaches_both(swarm, list(map(add_ipv6, hosts)), add_ipv6(swarm.client), 20002)


def test_connection_of_a_removed_backend_does_not_capture_the_next_from_its_port(swarm: Swarm) -> None:
    one, two, state = swarm.one, swarm.two, unfiltered(wanted(swarm, swarm.two))
    mesh, shop, other = state.sandboxes
    add_ipv6(swarm.client)
    public = (two.address, add_ipv6(two))[: 1 + swarm.translates_ipv6]

    def connect_to(host, slot, source_port, *tasks):
        port = MeshPort("tcp", PUBLISHED, TASK_PORT, addresses(host, slot))
        two.apply(replace(state, sandboxes=(replace(mesh, ports=(port,)), *tasks)))
        two.run(two.datapath.reconcile())
        with bound(host, slot, "::", TASK_PORT, socket.SOCK_STREAM) as server:
            for address in public:
                connect = partial(socket.create_connection, (address, PUBLISHED), TIMEOUT_S)
                source = ("::", source_port + 100) if ":" in address else ("0.0.0.0", source_port)
                yield keep(swarm.client.here(partial(connect, source))), keep(server.accept()[0])

    with ExitStack() as stack:
        keep = stack.enter_context
        draining = [*connect_to(one, OTHER, 20001, shop, other), *connect_to(two, SHOP, 20002, shop, other)]
        for client, accepted in connect_to(two, OTHER, 20000, shop, other):
            accepted.close()
            assert client.recv(1) == b""
            client.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # it ends as if its FIN were lost
            client.close()
        for client, accepted in (*connect_to(one, SHOP, 20000, shop), *draining):
            client.sendall(b"x")
            assert select.select([accepted], [], [], TIMEOUT_S)[0]
            assert accepted.recv(1) == b"x"


def test_open_connection_outlasts_the_absence_of_its_backend(swarm: Swarm) -> None:
    """After a restore, a worker knows no endpoint of a peer until the operator has accepted that peer."""
    two, state = swarm.two, unfiltered(wanted(swarm, swarm.two))
    mesh, *tasks = state.sandboxes

    def balance_to(host, networks):
        port = MeshPort("tcp", PUBLISHED, TASK_PORT, addresses(host, SHOP))
        two.apply(replace(state, networks=networks, sandboxes=(replace(mesh, ports=(port,)), *tasks)))
        two.run(two.datapath.reconcile())

    balance_to(swarm.one, state.networks)
    with (
        bound(swarm.one, SHOP, "0.0.0.0", TASK_PORT, socket.SOCK_STREAM) as server,
        swarm.client.here(lambda: socket.create_connection((two.address, PUBLISHED), TIMEOUT_S)) as client,
        server.accept()[0] as accepted,
    ):
        balance_to(two, tuple(replace(each, endpoints=()) for each in state.networks))
        balance_to(two, state.networks)
        client.sendall(b"x")
        accepted.settimeout(TIMEOUT_S)
        assert accepted.recv(1) == b"x"


def test_open_connection_to_a_retired_backend_is_reset(swarm: Swarm) -> None:
    two, state = swarm.two, wanted(swarm, swarm.two)
    mesh, *tasks = state.sandboxes
    shop = addresses(swarm.one, SHOP)
    retired = RetiredBackend(NETWORK, frozenset(shop), frozenset(), is_published=True, is_abrupt=True)
    add_ipv6(swarm.client)
    fronts = (two.address, add_ipv6(two))[: 1 + swarm.translates_ipv6]
    for (front, backend), remaining in product(zip(fronts, shop, strict=False), (addresses(two, SHOP), ())):
        two.apply(state)
        with (
            bound(swarm.one, SHOP, backend, TASK_PORT, socket.SOCK_STREAM) as server,
            swarm.client.here(partial(socket.create_connection, (front, PUBLISHED), TIMEOUT_S)) as client,
            server.accept()[0],
        ):
            port = MeshPort("tcp", PUBLISHED, TASK_PORT, remaining)
            two.apply(replace(state, sandboxes=(replace(mesh, ports=(port,)), *tasks)))
            two.run(two.datapath.reset_connections([retired]))
            two.run(two.datapath.settled())
            client.sendall(b"x")
            with pytest.raises(ConnectionResetError):
                client.recv(1)
