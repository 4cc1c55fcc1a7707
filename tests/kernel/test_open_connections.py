"""A change of policy is right for open TCP connections and UDP flows, whichever end sends next."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

import pytest
from tests.kernel.hosts import NETWORK, Lab, silent
from tests.kernel.policies import Task, deploy, make_policy, state_of
from tests.kernel.test_egress_policy import FAR, FAR_V6, NODE, Scene
from tests.kernel.test_policy import flows
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1.flows_pb2 import VERDICT_DENIED, VERDICT_WOULD_DENY
from swarmnet.core.network.datapath.balancing import HostPort, VirtualIp
from swarmnet.core.network.rules.policy import Mode
from swarmnet.worker.network.netlink.netlink import family_of

KINDS = ("tcp", "udp", "unconnected udp")
Open = Callable[[int, int], socket.socket]


@dataclass
class Conversation:
    client: socket.socket
    server: socket.socket
    to_server: tuple[str, int] | None = None
    to_client: tuple[str, int] | None = None

    def delivers(self, sender: str, *, expected: bool) -> bool:
        """Send from "client" or "server", and report whether that arrives."""
        ends = (self.client, self.server, self.to_server), (self.server, self.client, self.to_client)
        source, receiver, to = ends[sender == "server"]
        with suppress(PermissionError):
            source.sendto(b"x", to) if to else source.send(b"x")
        return not silent(receiver, TIMEOUT_S if expected else 0.1)

    def check(self, first: str, *, works: bool) -> None:
        for sender in (first, "server" if first == "client" else "client"):
            assert self.delivers(sender, expected=works) == works, f"from the {sender}"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def converse(
    stack: ExitStack, kind: str, ends: tuple[Open, Open], to: tuple[str, int], port: int = 0
) -> Conversation:
    """Open a connection to `to`, whose server listens on `port`, and exchange a request and a reply."""
    family, type_ = family_of(to[0]), socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM
    client, server = (stack.enter_context(each(family, type_)) for each in ends)
    for each in (client, server):
        each.settimeout(TIMEOUT_S)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.bind(("", port or to[1]))
    if kind == "tcp":
        server.listen()
        client.connect(to)
        made = Conversation(client, stack.enter_context(server.accept()[0]))
    else:
        if kind == "udp":
            client.connect(to)
        client.sendto(b"x", to)
        made = Conversation(client, server, to, server.recvfrom(9)[1])
    made.check("server", works=True)
    return made


# Egress


def outgoing(stack: ExitStack, scene: Scene, kind: str, address: str, port: int) -> Conversation:
    def inside(*arguments: int) -> socket.socket:
        return scene.inside(partial(socket.socket, *arguments))

    def outside(*arguments: int) -> socket.socket:
        return scene.outside.here(partial(socket.socket, *arguments))

    if port == 8080:
        return converse(stack, kind, (outside, inside), (address, port), 80)
    return converse(stack, kind, (inside, outside), (address, port))


@pytest.mark.parametrize("first", ["client", "server"])
def test_the_first_egress_rule_keeps_what_it_names_and_stops_the_rest(
    lab: Lab, stack: ExitStack, first: str
) -> None:
    scene = Scene(lab)
    (task,) = scene.wanted.sandboxes
    ports = HostPort("tcp", 8080, 80), HostPort("udp", 8080, 80)
    scene.wanted = replace(scene.wanted, sandboxes=(replace(task, host_ports=ports),))
    scene.apply(mode=Mode.OFF)
    scene.resolve("db.test", FAR, FAR_V6)
    cases = [(kind, address) for kind in KINDS for address in (FAR, FAR_V6)]
    allowed = [outgoing(stack, scene, *each, 100 + at) for at, each in enumerate(cases)]
    allowed += (outgoing(stack, scene, kind, NODE, 8080) for kind in ("tcp", "udp"))
    denied = [outgoing(stack, scene, *each, 200 + at) for at, each in enumerate(cases)]
    scene.worker.restart()

    assert scene.apply("db.test:100-109", "db.test:100-109/udp") == {}
    for each in allowed:
        each.check(first, works=True)
    for each in denied:
        each.check(first, works=False)
    found = {(name, port) for name, port, verdict, _ in scene.flows() if verdict == VERDICT_DENIED}
    assert found == {("db.test", 200 + at) for at in range(len(cases))}
    assert scene.repairs() == ""


def test_learning_lists_open_connections_that_send_nothing(lab: Lab, stack: ExitStack) -> None:
    scene = Scene(lab)
    scene.apply(mode=Mode.OFF)
    scene.resolve("feed.test", FAR)
    for port, kind in enumerate(KINDS, 100):
        outgoing(stack, scene, kind, FAR, port)
    outgoing(stack, scene, "udp", FAR, 103).client.close()
    scene.apply("feed.test:102/udp", mode=Mode.LEARN)
    found = {(name, port, verdict) for name, port, verdict, _ in scene.flows()}
    assert found == {("feed.test", port, VERDICT_WOULD_DENY) for port in (100, 101)}


# Networks


@pytest.fixture(params=["one host", "two hosts"])
def pair(lab: Lab, request: pytest.FixtureRequest) -> tuple[Task, Task]:
    one = lab.host("w1")
    return Task("api", one, 11), Task("db", one if request.param == "one host" else lab.host("w2"), 12)


def between(stack: ExitStack, pair: tuple[Task, Task], kind: str, port: int) -> Conversation:
    return converse(stack, kind, (pair[0].open, pair[1].open), (pair[1].ip(), port))


@pytest.mark.parametrize("first", ["client", "server"])
def test_a_removed_rule_stops_connections_despite_an_opposite_rule(
    lab: Lab, stack: ExitStack, pair: tuple[Task, Task], first: str
) -> None:
    kept = ["api:100-109", "api:100-109/udp"]
    deploy(pair, {"api": ["db"], "db": [*kept, "api:200-209", "api:200-209/udp"]})
    allowed = [between(stack, pair, kind, port) for port, kind in enumerate(KINDS, 100)]
    allowed += (between(stack, pair[::-1], kind, port) for port, kind in enumerate(KINDS, 40000))
    denied = [between(stack, pair, kind, port) for port, kind in enumerate(KINDS, 200)]

    for _ in ("changed", "restarted"):
        deploy(pair, {"api": ["db"], "db": kept})
        for each in denied:
            each.check(first, works=False)
        for each in allowed:
            each.check(first, works=True)
        for host in lab.hosts:
            assert host.run(host.datapath.reconcile()).repairs == {}
            host.restart()
    listed = {each.rpartition(" ")[0] for each in flows(lab)}
    assert listed >= {f"api db {port} DENIED" for port in ("200/tcp", "201/udp", "202/udp")}

    deploy(pair, {"api": ["db"], "db": ["api"]})
    for each in denied:
        each.check(first, works=True)


@pytest.mark.parametrize("first", ["client", "server"])
@pytest.mark.parametrize("opposite", [[], ["db"]])
def test_the_first_policy_judges_connections_by_their_client(
    stack: ExitStack, pair: tuple[Task, Task], first: str, opposite: list[str]
) -> None:
    rules = {"api": opposite, "db": ["api:100-109", "api:100-109/udp", "api:40000/udp"]}
    deploy(pair, rules, "off")
    allowed = [between(stack, pair, kind, port) for port, kind in (*enumerate(KINDS, 100), (40000, "udp"))]
    # What a server sends first to a socket without a peer cannot be told from a request, which a rule allows.
    kinds = KINDS[:2] if opposite and first == "server" else KINDS
    denied = [between(stack, pair, kind, port) for port, kind in enumerate(kinds, 200)]
    deploy(pair, rules)
    for each in allowed:
        each.check(first, works=True)
    for each in denied:
        if opposite and each.client.getsockname()[0] != pair[0].ip():  # the socket has no peer
            assert not each.delivers("client", expected=False)
        else:
            each.check(first, works=False)


@pytest.mark.parametrize(("mode", "opposite"), [("enforce", ["db"]), ("learn", [])])
def test_a_udp_client_with_a_low_port_is_no_server(
    stack: ExitStack, pair: tuple[Task, Task], mode: str, opposite: list[str]
) -> None:
    def bound(family: int, kind: int) -> socket.socket:
        (made := pair[0].open(family, kind)).bind(("", 10_000))
        return made

    deploy(pair, {"api": opposite, "db": ["api"] * (mode == "enforce")}, mode)
    opened = converse(stack, "udp", (bound, pair[1].open), (pair[1].ip(), 53))
    deploy(pair, {"api": ["db"], "db": []})
    opened.check("client", works=False)


def test_a_udp_server_with_a_high_port_is_learned_from_its_client(
    stack: ExitStack, pair: tuple[Task, Task]
) -> None:
    deploy(pair, {"api": [], "db": []}, "off")
    opened = between(stack, pair, "udp", 40000)
    deploy(pair, {"api": [], "db": []}, "learn")
    opened.check("client", works=True)
    deploy(pair, {"api": ["db"], "db": []})
    opened.check("server", works=False)


def test_peers_on_fixed_udp_ports_need_only_one_of_their_rules(
    stack: ExitStack, pair: tuple[Task, Task]
) -> None:
    def bound(family: int, kind: int) -> socket.socket:
        (made := pair[0].open(family, kind)).bind(("", 7946))
        return made

    deploy(pair, {"api": [], "db": []}, "learn")
    opened = converse(stack, "unconnected udp", (bound, pair[1].open), (pair[1].ip(), 7946))
    deploy(pair, {"api": ["db:7946/udp", "db:8000-8099/udp"], "db": []})
    opened.check("server", works=True)


def test_a_flow_to_a_virtual_ip_is_judged_too(lab: Lab, stack: ExitStack) -> None:
    tasks = api, db = Task("api", host := lab.host("w1"), 11), Task("db", host, 12)
    rules = {"api": ["db"], "db": []}

    def apply(mode: str) -> None:
        state = state_of(host, tasks, make_policy(tasks, rules, mode))
        network = replace(state.networks[0], virtuals=(VirtualIp("10.0.1.2", (db.ip(),)),))
        assert host.apply(replace(state, networks=(network,))).networks[NETWORK].error == ""

    apply("off")
    opened = [converse(stack, kind, (api.open, db.open), ("10.0.1.2", 53)) for kind in KINDS[:2]]
    apply("enforce")
    for each in opened:
        each.check("server", works=False)
