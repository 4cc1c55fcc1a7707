"""`--dns` with a server on one of the task's networks."""

import socket
import subprocess
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import dns.message
import dns.query
import pytest
from dns.rcode import NXDOMAIN, SERVFAIL
from tests.kernel.hosts import silent, task_id, task_ip
from tests.kernel.test_egress import run
from tests.kernel.test_egress_gate import listening
from tests.kernel.test_published_ports import add_ipv6, publishing, task_ipv6
from tests.support.permissive import ignore
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.network.dns.test_resolver import outcome_of, respond

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.dns.names import View, Zone
from swarmnet.worker.network.desired_state import networks_of
from swarmnet.worker.network.dns import upstream
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.naming import build_view
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.interface import Sandbox
from swarmnet.worker.network.netlink.netlink import family_of

ANSWER = "192.0.2.7"


class Scene:
    """A client's task on w1, a server's task on w2, and an outside server."""

    def __init__(self, lab, stack):
        self.one, self.two, self.outside = lab.host("w1"), lab.host("w2"), lab.bare("x")
        self.stack, self.admitted = stack, []
        for host, peer in ((self.two, self.one), (self.one, self.two)):
            add_ipv6(host)
            self.wanted = publishing(host, peer)
            assert not host.apply(self.wanted).sandboxes
        self.zone, self.address = Zone("net", self.wanted.networks[0].subnets), task_ip(self.two)
        self.resolvers = Resolvers(
            self.one.datapath.run_in_sandbox,
            HostFiles(lab.directory / "none"),
            lab.directory / "names",
            lambda _, name, __: self.admitted.append(name),
            capture=ignore,
        )
        stack.callback(lambda: self.one.run(self.resolvers.close()))
        self.far = stack.enter_context(listening(self.outside, self.outside.address, 53))

    def use(self, *servers, **fields):
        self.serve(replace(View("me", (), (self.zone,), resolvers=servers), **fields))

    def serve(self, view):
        self.one.run(self.resolvers.serve({task_id(self.one): view}))

    def open(self, host, address, kind):
        make = partial(socket.socket, family_of(address), kind)
        sock = self.stack.enter_context(host.run(host.datapath.run_in_sandbox(task_id(host), make)))
        sock.settimeout(TIMEOUT_S)
        return sock

    def server(self, address="", kind=socket.SOCK_DGRAM):
        sock = self.open(self.two, address or self.address, kind)
        sock.bind((address or self.address, 53))
        return sock

    def ask(self, name="shop.test", kind=socket.SOCK_DGRAM):
        """Send a query, and return a function that waits for its outcome."""
        client, query = self.open(self.one, RESOLVER_ADDRESS, kind), dns.message.make_query(name, "A")
        client.connect((RESOLVER_ADDRESS, 53))
        tcp = kind == socket.SOCK_STREAM
        dns.query.send_tcp(client, query) if tcp else client.send(query.to_wire())

        def outcome():
            response = dns.query.receive_tcp(client)[0] if tcp else dns.message.from_wire(client.recv(512))
            assert (response.id, str(response.question[0].name)) == (query.id, f"{name}.")
            return outcome_of(response)

        return outcome


def answer(server, outcome=ANSWER):
    raw, sender = server.recvfrom(512)
    server.sendto(respond(dns.message.from_wire(raw), outcome).to_wire(), sender)
    return sender[0]


@pytest.fixture
def scene(lab, monkeypatch):
    monkeypatch.setattr(upstream, "RETRY_S", TIMEOUT_S)  # each query is sent once
    with ExitStack() as stack:
        yield Scene(lab, stack)


@pytest.mark.parametrize(("ip", "form"), [(task_ip, "{}"), (task_ip, "::ffff:{}"), (task_ipv6, "{}")])
def test_server_is_asked_from_the_task_and_widens_no_egress_rule(scene, ip, form):
    udp, tcp = (scene.server(ip(scene.two), kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM))
    tcp.listen()
    scene.use(form.format(ip(scene.two)), search=("test",))
    for name in ("shop.test", "shop"):
        outcome = scene.ask(name)
        assert (answer(udp), outcome()) == (ip(scene.one), ANSWER)
    outcome = scene.ask(kind=socket.SOCK_STREAM)
    connection, sender = tcp.accept()
    with connection:
        dns.query.send_tcp(connection, respond(dns.query.receive_tcp(connection)[0], ANSWER))
        assert (sender[0], outcome()) == (ip(scene.one), ANSWER)
    assert scene.admitted == []


def test_outside_server_in_a_mixed_list_is_asked_from_the_host(scene):
    server = scene.server()
    scene.use(scene.address, scene.outside.address)
    outcome = scene.ask()
    answer(server, SERVFAIL)
    assert (answer(scene.far), outcome(), scene.admitted) == (scene.one.address, ANSWER, ["shop.test"])


def test_internal_network_that_is_joined_later_serves_across_a_restart(scene):
    server = scene.server()
    scene.use(scene.outside.address, scene.address, forwards=False, zones=())
    assert scene.ask()() == NXDOMAIN
    scene.use(scene.outside.address, scene.address, forwards=False)
    for _ in range(2):
        outcome = scene.ask()
        assert (answer(server), outcome()) == (task_ip(scene.one), ANSWER)
        scene.one.run(scene.resolvers.close())
        scene.one.run(scene.resolvers.resume())
    assert silent(scene.far, 0.01)


def test_query_that_comes_back_is_not_forwarded_again(scene):
    server = scene.server()
    scene.use(scene.address)
    outcomes = [scene.ask(each) for each in ("shop.test", "sHoP.test")]
    scene.ask("me")()  # the resolver has read both
    answer(server)
    assert [each() for each in outcomes] == [ANSWER, ANSWER]
    assert silent(server, 0.01)


def test_no_query_follows_the_default_route_without_the_network(scene):
    run(scene.outside, "ip", "address", "add", scene.address, "dev", "eth0")
    run(scene.one, "ip", "route", "add", scene.address, "via", scene.outside.address)
    gateway = scene.stack.enter_context(listening(scene.outside, scene.address, 53))
    scene.use(scene.address)
    down = partial(subprocess.run, ["ip", "link", "set", "eth0", "down"], check=True)
    scene.one.run(scene.one.datapath.run_in_sandbox(task_id(scene.one), down))
    scene.ask()
    assert silent(gateway)
    (lost,) = scene.wanted.sandboxes[0].endpoints
    sandbox = Sandbox(task_id(scene.one), (lost, replace(lost, network_id="b")), "me", (), (scene.address,))
    kept = SimpleNamespace(network=types.Network(meta=types.Meta(id="b")))
    scene.serve(build_view(sandbox, networks_of(sandbox, {"b": kept}), {"b": Zone("b", ())}))
    assert scene.ask("other.test")() == NXDOMAIN
