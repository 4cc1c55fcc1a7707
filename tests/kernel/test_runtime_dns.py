"""Swarm names beside the DNS server of a container's runtime, with stand-ins for Docker's and Podman's."""

import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from ipaddress import ip_address
from socketserver import BaseRequestHandler, TCPServer, UDPServer
from threading import Thread
from typing import TypeVar

import dns.exception
import dns.message
import dns.query
import pytest
from dns.rcode import NXDOMAIN
from tests.kernel.hosts import Lab
from tests.support.permissive import ignore
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually
from tests.unit.worker.network.dns.test_resolver import outcome_of, respond

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import Balancer
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.firewall import dns_capture
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.network.nat.balancer import map_rules
from swarmnet.worker.network.dns import runtime_dns
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.firewall.namespace_tables import NamespaceTables
from swarmnet.worker.network.nat import dns_redirect
from swarmnet.worker.network.netlink.netlink import family_of

T = TypeVar("T")
SWARM, LOCAL, PUBLIC = "10.0.1.5", "10.89.0.7", "192.0.2.80"
GATEWAY, GATEWAY_V6 = "10.89.0.1", "fd00:89::1"
VIEW = View("me", (), (), hosts={"web": (ip_address(SWARM),)}, foreign=True)


class Scene:
    """A host whose own DNS server knows `public.test`, and a container without interfaces."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self.host, self.namespaces, self._stack = lab.bare("w1"), lab.namespaces, stack
        self.namespaces.create("container")
        self.shell("container", "ip link set lo up")
        self.serve("w1", ("127.0.0.1", 53), {"public.test.": PUBLIC})
        tables = stack.enter_context(closing(NamespaceTables(self.namespaces, on_repair=ignore)))
        self.resolvers = Resolvers(
            self._inside,
            HostFiles(lab.directory / "none"),
            lab.directory / "names",
            capture=lambda name, captured: runtime_dns.set_capture(tables.of(name), captured),
            admit=ignore,
        )
        stack.callback(lambda: self.host.run(self.resolvers.close()))

    async def _inside(self, name: str, work: Callable[[], T]) -> T:
        with self.namespaces.entered(name):
            return work()

    def shell(self, namespace: str, script: str) -> None:
        with self.namespaces.entered(namespace):
            subprocess.run(["sh", "-ec", script], check=True)

    def serve(self, namespace: str, at: tuple[str, int], names: dict[str, str], tcp_port: int = 53) -> None:
        def answer(query: dns.message.Message) -> dns.message.Message:
            return respond(query, names.get(str(query.question[0].name), NXDOMAIN))

        class Handler(BaseRequestHandler):
            def handle(self) -> None:
                if isinstance(self.request, socket.socket):
                    dns.query.send_tcp(self.request, answer(dns.query.receive_tcp(self.request)[0]))
                else:
                    raw, sock = self.request
                    sock.sendto(answer(dns.message.from_wire(raw)).to_wire(), self.client_address)

        for kind, port in ((UDPServer, at[1]), (TCPServer, tcp_port)):
            if port:
                with self.namespaces.entered(namespace):
                    server = type("Server", (kind,), {"address_family": family_of(at[0])})(
                        (at[0], port), Handler
                    )
                Thread(target=self._stack.enter_context(server).serve_forever, args=[0.02]).start()
                self._stack.callback(server.shutdown)

    def attach(self, view: View = VIEW, *, nat: bool = True) -> None:
        with self.namespaces.entered("container"):
            if nat:
                libnftables.run(transaction(map_rules(Balancer(), {})))
            else:
                dns_redirect.install(adopted=True)
        self.host.run(self.resolvers.serve({"container": view}))

    def add_docker(self) -> None:
        self.serve("container", (RESOLVER_ADDRESS, 40001), {"db.": LOCAL}, 40002)
        with self.namespaces.entered("container"):
            libnftables.run(
                "table ip nat { chain OUTPUT { type nat hook output priority -100;\n"
                "ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:40001\n"
                "ip daddr 127.0.0.11 tcp dport 53 dnat to 127.0.0.11:40002\n}\n}"
            )

    def add_podman(self, tcp_port: int = 53) -> None:
        self.shell("w1", f"ip link add lan type veth peer name lan netns {self.namespaces.path('container')}")
        for name, end in (("w1", 1), ("container", 2)):
            self.namespaces.enable_ipv6(name, ["lo", "lan"])
            addresses = f"ip addr add fd00:89::{end}/64 dev lan nodad; ip addr add 10.89.0.{end}/24 dev lan"
            self.shell(name, f"ip link set lan up; {addresses}")
        for each in (GATEWAY, GATEWAY_V6):
            self.serve("w1", (each, 53), {"db.": LOCAL}, tcp_port)

    def ask(
        self, name: str, server: str, *, tcp: bool = False, timeout_s: float = TIMEOUT_S, port: int = 0
    ) -> object:
        with self.namespaces.entered("container"):
            send = dns.query.tcp if tcp else dns.query.udp
            return outcome_of(send(dns.message.make_query(name, "A"), server, timeout_s, source_port=port))

    def wait_for(self, name: str, server: str, outcome: object) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(dns.exception.Timeout):
                if self.ask(name, server, timeout_s=0.2) == outcome:
                    return
        pytest.fail(f"{server} does not answer {name} with {outcome}")

    def answers(self, server: str) -> list[object]:
        names = "web", "db", "public.test"
        by_udp, by_tcp = ([self.ask(each, server, tcp=tcp) for each in names] for tcp in (False, True))
        assert by_udp == by_tcp
        return by_udp


@pytest.fixture
def scene(lab: Lab) -> Iterator[Scene]:
    with ExitStack() as stack:
        yield Scene(lab, stack)


@pytest.mark.parametrize("nat", [True, False])
def test_docker_answers_what_the_swarm_does_not_know_until_it_is_detached(scene: Scene, nat: bool) -> None:
    scene.add_docker()
    scene.attach(nat=nat)
    assert scene.answers(RESOLVER_ADDRESS) == [SWARM, LOCAL, NXDOMAIN], "Docker's --dns replaces the host's"
    scene.host.run(scene.resolvers.serve({}))
    scene.host.run(scene.resolvers.close())
    assert scene.answers(RESOLVER_ADDRESS) == [NXDOMAIN, LOCAL, NXDOMAIN]


@pytest.mark.parametrize("nat", [True, False])
def test_first_lookups_succeed_when_docker_starts_its_server_after_attaching(scene: Scene, nat: bool) -> None:
    scene.attach(replace(VIEW, docker=True), nat=nat)
    scene.add_docker()
    assert scene.answers(RESOLVER_ADDRESS) == [SWARM, LOCAL, NXDOMAIN]


@pytest.mark.kernel
def test_swarm_names_resolve_without_nftables(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: str) -> None:
        raise OSError("Operation not supported")

    monkeypatch.setattr(libnftables, "run", refuse)
    monkeypatch.setattr(runtime_dns, "_RENEW_S", 0.05)
    scene.serve("container", (RESOLVER_ADDRESS, 40001), {"db.": LOCAL}, 40002)
    for protocol, port in (("udp", 40001), ("tcp", 40002)):
        rule = f"-d 127.0.0.11 -p {protocol} --dport 53 -j DNAT --to 127.0.0.11:{port}"
        scene.shell("container", f"iptables-legacy -w -t nat -I OUTPUT {rule}")
    scene.attach(nat=False)
    assert scene.answers(RESOLVER_ADDRESS) == [SWARM, LOCAL, NXDOMAIN]
    for damage in ("iptables-legacy -w -t raw -F", "tc filter del dev lo ingress"):
        scene.shell("container", damage)
        scene.wait_for("web", RESOLVER_ADDRESS, SWARM)
    assert scene.answers(RESOLVER_ADDRESS) == [SWARM, LOCAL, NXDOMAIN]
    scene.host.run(scene.resolvers.serve({}))
    scene.host.run(scene.resolvers.close())
    assert scene.answers(RESOLVER_ADDRESS) == [NXDOMAIN, LOCAL, NXDOMAIN]


def test_a_lost_capture_is_renewed(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime_dns, "_RENEW_S", 0.05)
    scene.add_docker()
    scene.attach()
    for loss in ("flush set inet swarmnet-dns servers4", "delete table inet swarmnet-dns"):
        scene.shell("container", f"nft {loss}")
        scene.wait_for("web", RESOLVER_ADDRESS, SWARM)


def test_docker_takes_over_from_a_stopped_worker(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    scene.add_docker()
    with monkeypatch.context() as patch:
        patch.setattr(dns_capture, "CAPTURE_S", 1)
        scene.attach()
    scene.host.run(scene.resolvers.close())
    scene.wait_for("db", RESOLVER_ADDRESS, LOCAL)
    assert scene.ask("web", RESOLVER_ADDRESS, port=20000) != SWARM
    scene.host.run(scene.resolvers.resume())
    eventually(lambda: scene.ask("web", RESOLVER_ADDRESS, port=20000) == SWARM, every_s=0.2)
    assert scene.answers(RESOLVER_ADDRESS) == [SWARM, LOCAL, NXDOMAIN]
    scene.host.run(scene.resolvers.close())
    with pytest.raises(dns.exception.Timeout):  # during a restart, no swarm name is denied
        scene.ask("web", RESOLVER_ADDRESS, timeout_s=0.2)


@pytest.mark.parametrize("nat", [True, False])
def test_either_server_knows_all_names_when_podman_adds_a_network(scene: Scene, nat: bool) -> None:
    scene.attach(nat=nat)
    assert scene.answers(RESOLVER_ADDRESS) == [SWARM, NXDOMAIN, PUBLIC]
    scene.add_podman()
    scene.wait_for("web", GATEWAY, SWARM)
    assert scene.answers(GATEWAY) == scene.answers(RESOLVER_ADDRESS) == [SWARM, LOCAL, PUBLIC]


def test_an_internal_network_adds_no_forwarding_to_podmans_names(scene: Scene) -> None:
    scene.add_podman(tcp_port=0)
    scene.attach(replace(VIEW, forwards=False))
    assert scene.answers(GATEWAY) == [SWARM, LOCAL, NXDOMAIN]
    with pytest.raises(PermissionError):
        scene.ask("web", GATEWAY_V6)


def test_queries_for_another_server_are_left_alone(scene: Scene) -> None:
    scene.add_podman()
    scene.shell("w1", "ip addr add 10.89.0.53/24 dev lan")
    scene.serve("w1", ("10.89.0.53", 53), {"web.": PUBLIC})
    scene.attach()
    assert scene.answers("10.89.0.53") == [PUBLIC, NXDOMAIN, NXDOMAIN]
