"""The sources of published ports in each firewall back end, compared with the reference model."""

import random
import select
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from ipaddress import ip_network
from itertools import product

import pytest
from tests.kernel.hosts import TASK_PORT, Lab, desired, task_id
from tests.kernel.test_ingress import bound
from tests.kernel.test_published_ports import (
    add_ipv6,
    publishing,
    publishing_ipv4_only,
    reached_from,
    serving,
    udp_round_trip,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.limits import ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.firewall.model import RuleSet
from swarmnet.core.network.rules.port_sources import admits
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.quota_drops import PORT_SOURCES
from swarmnet.worker.network.nat import host_ports
from swarmnet.worker.network.netlink.netlink import family_of

CLIENTS = [f"{prefix}{n}" for prefix in ("10.133.0.", "fd00:133::") for n in (100, 101, 102, 200)]
KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


class Site:
    """A worker, and an external host with all addresses of CLIENTS."""

    def __init__(self, lab: Lab, backend: str, sockets: ExitStack) -> None:
        self.worker, self.peer, self.outside = lab.host("w1"), lab.host("w2"), lab.bare("x")
        self.backend, self.keep = backend, sockets.enter_context
        self.ipv6, _ = add_ipv6(self.worker), add_ipv6(self.outside)
        script = "".join(f"address add {each} dev eth0{' nodad' * (':' in each)}\n" for each in CLIENTS)
        self.outside.here(lambda: subprocess.run(["ip", "-batch", "-"], input=script.encode(), check=True))

    def publish(self, *ports: HostPort, relayed: bool = False) -> None:
        ipv4_only = publishing_ipv4_only(desired(self.worker, self.peer, encrypted=False), *ports)
        wanted = ipv4_only if relayed else publishing(self.worker, self.peer, *ports)
        assert self.worker.apply(wanted).unpublished == {}

    def connect(self, source: str, port: HostPort) -> socket.socket:
        """Send the first packet of a flow."""
        client = self.keep(self.outside.here(lambda: socket.socket(family_of(source), KINDS[port.protocol])))
        client.bind((source, 0))
        client.setblocking(False)
        client.connect_ex((self.ipv6 if ":" in source else self.worker.address, port.number))
        client.settimeout(TIMEOUT_S)
        if port.protocol == "udp":
            client.send(b"x")
        return client

    def assert_follows_model(self, ports: Sequence[HostPort]) -> None:
        servers = {self.keep(bound(self.worker, 1, "::", e.target, KINDS[e.protocol])): e for e in ports}
        pairs = list(product(CLIENTS, ports))
        clients = [self.connect(*each) for each in pairs]
        expected = {(source, port) for source, port in pairs if admits(port.allow_from, source)}
        seen: set[tuple[str, HostPort]] = set()
        while ready := select.select(list(servers), [], [], 0.2 if expected <= seen else TIMEOUT_S)[0]:
            for server in ready:
                is_tcp = server.type == socket.SOCK_STREAM
                peer = self.keep(server.accept()[0]).getpeername() if is_tcp else server.recvfrom(9)[1]
                seen.add((peer[0].removeprefix("::ffff:"), servers[server]))
        for each in (*clients, *servers):
            each.close()
        assert seen == expected

    def flush_filters(self) -> None:
        """Remove the filters, but not the translations."""
        script = "nft flush chain inet swarmnet-ports input; nft flush chain inet swarmnet-ports forward"
        if self.backend != "nftables":
            commands = self.backend, self.backend.replace("ip", "ip6")
            script = "; ".join(f"{each} -w -F; {each} -w -t mangle -F" for each in commands)
        self.worker.here(lambda: subprocess.run(["sh", "-ec", script], check=True))


@pytest.fixture(params=["nftables", "iptables", "iptables-legacy"])
def site(lab: Lab, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    async def install(_: object, rules: RuleSet, __: object) -> firewall.Firewall:
        made = (firewall.Nftables if request.param == "nftables" else firewall.Iptables)(rules, request.param)
        await made.install()
        return made

    monkeypatch.setattr(host_ports, "update", install)
    with ExitStack() as sockets:
        yield Site(lab, request.param, sockets)


def random_sources(rng: random.Random) -> tuple[str, ...]:
    hosts = map(ip_network, rng.sample(CLIENTS, rng.randrange(5)))
    return tuple(str(each.supernet(rng.choice((0, 0, 1, 2, 7, each.prefixlen)))) for each in hosts)


def test_random_sources_admit_what_the_model_admits(site: Site) -> None:
    for seed in range(3):
        rng, numbers = random.Random(seed), range(8000 + 10 * seed, 8005 + 10 * seed)
        ports = [HostPort(kind, n, n + 1, allow_from=random_sources(rng)) for kind in KINDS for n in numbers]
        site.publish(*ports)
        site.assert_follows_model(ports)
    worker = site.worker
    assert worker.run(worker.datapath.reconcile()).repairs == {}
    assert worker.run(worker.datapath.quota_drops())[PORT_SOURCES, ""] > 0
    site.flush_filters()
    site.assert_follows_model([each for each in ports if each.protocol == "udp"])
    assert "swarmnet-ports" in worker.run(worker.datapath.reconcile()).repairs[""]


@pytest.mark.parametrize("relayed", [False, True], ids=["translated", "relayed"])
def test_narrowing_stops_only_the_connections_of_removed_clients(site: Site, relayed: bool) -> None:
    port = HostPort("tcp", 8080, 80)
    site.publish(port, relayed=relayed)
    server = site.keep(serving(site.worker, 80))
    ends = {each: (site.connect(each, port), site.keep(server.accept()[0])) for each in CLIENTS[::2]}
    listed = CLIENTS[0], CLIENTS[4]
    site.publish(replace(port, allow_from=listed), relayed=relayed)
    for source, pair in ends.items():
        for sender, receiver in (pair, pair[::-1]):
            received = b""
            receiver.settimeout(TIMEOUT_S if source in listed else 0.1)
            with suppress(OSError):
                sender.send(b"x")
                received = receiver.recv(1)
            assert bool(received) == (source in listed), source
    for own in ("127.0.0.1", "::1", site.worker.address, site.ipv6):
        reached_from(site.worker, own, 8080, server)
    unanswered = [site.connect(each, port) for each in CLIENTS[1::2]]
    assert select.select([], unanswered, [], 0.2)[1] == []
    site.flush_filters()
    for each in CLIENTS[1::2]:
        site.connect(each, port)
    assert select.select([server], [], [], 0.2)[0] == []


def test_local_task_is_judged_by_its_egress_address(site: Site) -> None:
    one = site.worker
    wanted = desired(one, site.peer, encrypted=False, slots=2)
    client, server = (replace(each, egress=True) for each in wanted.sandboxes)
    egress = one.apply(replace(wanted, sandboxes=(client, server))).egress
    with one.task_socket(task_id(one, 1)) as near, one.task_socket(task_id(one, 2)) as far:
        for source in (CLIENTS[0], egress[client.id][0], CLIENTS[0]):
            port = HostPort("udp", 5514, TASK_PORT, allow_from=(source,))
            one.apply(replace(wanted, sandboxes=(client, replace(server, host_ports=(port,)))))
            is_listed = source != CLIENTS[0]
            tries = range(20 if is_listed else 1)  # a new link may lose its first ARP request
            assert any(udp_round_trip(near, one.address, 5514, far) for _ in tries) == is_listed
        near.sendto(b"x", (egress[server.id][0], TASK_PORT))
        assert select.select([far], [], [], 0.2)[0] == []


@pytest.mark.parametrize(
    "allow_from", [(), ("10.133.0.100/32", "fd00:133::100/128")], ids=["open", "limited"]
)
@pytest.mark.parametrize("version", [4, 6])
def test_published_port_4500_serves_its_clients_and_leaves_the_fallback_to_the_host(
    site: Site, version: int, allow_from: tuple[str, ...]
) -> None:
    worker, port = site.worker, HostPort("udp", ESP_IN_UDP_PORT, TASK_PORT, allow_from=allow_from)
    address, sources = (worker.address, CLIENTS[:2]) if version == 4 else (site.ipv6, CLIENTS[4:6])
    wanted = publishing(worker, site.peer, port)
    networks = tuple(replace(each, peers=(), endpoints=()) for each in wanted.networks)
    assert worker.apply(replace(wanted, address=address, networks=networks)).unpublished == {}
    client, peer, tunnel = (
        site.keep(host.here(lambda: socket.socket(family_of(address), socket.SOCK_DGRAM)))
        for host in (site.outside, site.outside, worker)
    )
    client.bind((sources[0], ESP_IN_UDP_PORT))
    peer.bind((sources[1], FALLBACK_SOURCE_PORT))
    tunnel.bind((address, ESP_IN_UDP_PORT))
    server = site.keep(bound(worker, 1, "::", TASK_PORT, socket.SOCK_DGRAM))
    peer.sendto(b"ESP", (address, ESP_IN_UDP_PORT))
    client.sendto(b"IKE", (address, ESP_IN_UDP_PORT))
    tunnel.settimeout(TIMEOUT_S)
    assert (server.recv(100), tunnel.recv(100)) == (b"IKE", b"ESP")
    assert worker.run(worker.datapath.reconcile()).repairs == {}
