"""Network policy in the kernel: verdicts, replies, identities, restarts and recorded flows."""

import errno
import os
import random
import socket
import struct
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import count, permutations
from typing import Final, NamedTuple

import pytest
from structlog.testing import capture_logs
from tests.attack import packets
from tests.kernel.hosts import NETWORK, Lab, silent
from tests.kernel.policies import NETWORK_NAME, Rules, Task, deploy, make_policy, stack_of, state_of

from swarmnet.api.v1.flows_pb2 import FlowsQuestion, Verdict
from swarmnet.core.abilities import Ability
from swarmnet.core.network.datapath.balancing import VirtualIp
from swarmnet.core.network.datapath.desired import network_name
from swarmnet.core.network.enforcement import ruleset
from swarmnet.core.network.enforcement.ruleset import MAX_FLOWS
from swarmnet.core.network.rules import policy
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.overlay.links import Links

SYN, ACK = 0x02, 0x10
RULES: Final[Rules] = {"web": [], "api": [], "db": ["api:80", "api:53/udp"]}
Tiers = tuple[Task, Task, Task]
_BATCH: Final = 50


class Packet(NamedTuple):
    """A packet to `port` or, as a `reply`, from it. A TCP packet has SYN, or ACK in a reply, by default."""

    protocol: str = "tcp"
    port: int = 80
    version: int = 4
    reply: bool = False
    flags: int = 0
    client_port: int = 40000

    def ip_packet(self, source: Task, to: Task) -> bytes:
        ports = (self.port, self.client_port) if self.reply else (self.client_port, self.port)
        if self.protocol == "tcp":
            flags = self.flags or (ACK if self.reply else SYN)
            number, body = 6, struct.pack("!HHIIBBHHH", *ports, 1, 1, 0x50, flags, 1000, 0, 0)
        elif self.protocol == "icmp":
            number, kinds = (1, (8, 0)) if self.version == 4 else (58, (128, 129))
            body = struct.pack("!BBHHH", kinds[self.reply], 0, 0, 1, self.port)
        else:
            number, body = {"udp": 17, "sctp": 132}[self.protocol], struct.pack("!HHHH", *ports, 8, 0)
        return packets.ip_packet(source.ip(self.version), to.ip(self.version), number, body)


class Wire:
    """Packet sockets in tasks, which tell without a timeout whether packets are delivered."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._sockets: dict[Task, socket.socket] = {}

    def _socket(self, task: Task) -> socket.socket:
        if task not in self._sockets:
            self._sockets[task] = self._stack.enter_context(task.open(socket.AF_PACKET, socket.SOCK_RAW))
            self._sockets[task].setsockopt(socket.SOL_SOCKET, 33, 1 << 24)  # SO_RCVBUFFORCE
            self._sockets[task].bind(("eth0", 3))
        return self._sockets[task]

    def delivered(self, source: Task, to: Task, sent: Sequence[Packet | bytes]) -> list[bool]:
        """Send the packets, then one that policy always passes, and report which arrived before it."""
        sender, receiver, macs = (
            self._socket(source),
            self._socket(to),
            (to.endpoint.mac, source.endpoint.mac),
        )
        bodies = [each if isinstance(each, bytes) else each.ip_packet(source, to) for each in sent]
        frames = [
            packets.ethernet(*macs, packets.IPV4 if b[0] >> 4 == 4 else packets.IPV6, b) for b in bodies
        ]
        last = packets.neighbour(136, source.ip(), source.ip(), to.ip())
        last = last[:16] + b"\xff\xff" + last[18:]  # a flow label that the kernel's own do not have
        arrived: set[bytes] = set()
        for start in range(0, len(frames), _BATCH):
            for frame in (*frames[start : start + _BATCH], last):
                sender.send(frame)
            arrived.update(iter(lambda: receiver.recv(2048), last))
        return [frame in arrived for frame in frames]

    def passes(self, source: Task, to: Task, packet: Packet | None = None) -> bool:
        return self.delivered(source, to, [packet or Packet()])[0]


@pytest.fixture
def wire(lab: Lab) -> Iterator[Wire]:
    with ExitStack() as stack:
        cpus = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {min(cpus)})  # one CPU delivers packets in order
        stack.callback(os.sched_setaffinity, 0, cpus)
        yield Wire(stack)


@pytest.fixture
def tiers(lab: Lab) -> Tiers:
    """Tasks of web and api on one host and of db on another, under RULES."""
    one, two = lab.host("w1"), lab.host("w2")
    tasks = Task("web", one, 11), Task("api", one, 12), Task("db", two, 13)
    deploy(tasks, RULES)
    return tasks


def flows(lab: Lab) -> list[str]:
    return sorted(
        f"{each.source} {each.destination} {policy.format_ports(each.protocol, each.port)} "
        f"{Verdict.Name(each.verdict).removeprefix('VERDICT_')} {each.packets}"
        for host in lab.hosts
        for each in host.run(host.datapath.flows(FlowsQuestion(network_id=NETWORK))).flows
    )


def nft(task: Task, command: str) -> str:
    """Run nft in the network's namespace on the task's host."""
    namespace = f"--net={task.namespaces.path(network_name(NETWORK))}"
    return subprocess.check_output(["nsenter", namespace, "nft", command], text=True)


SERVICES: Final = ("Shop_Api", "shop_old_db", "shop_plumless", "shop_buckeroo")
"""The last two names have the same CRC-32."""
STACKS: Final = ("shop_*", "Shop_*", "shop_old_*")
EDGES: Final = (2, 80, 255, 256, 4095, 8200, 50000, 65534)
_client_ports: Final = count(33000)


def random_rule(rng: random.Random) -> str:
    source = rng.choice((*SERVICES, *STACKS, "shop_aPI", "absent", "*", policy.ATTACHED))
    (first, last), transport = sorted(rng.sample(EDGES, 2)), rng.choice(("tcp", "udp"))
    ports = ("", ":icmp", f":{transport}", *(f":{first}/{transport}", f":{first}-{last}/{transport}") * 2)
    return source + rng.choice(ports) + rng.choice(("", "", "", f"@{NETWORK_NAME}", "@other"))


def model(rules: Rules, source: Task, to: Task, protocol: str, port: int) -> bool:
    name = source.service if source.service in (*rules, policy.ATTACHED) else policy.UNKNOWN
    own = policy.rules_on(policy.parse_rules(rules.get(to.service, ())), NETWORK_NAME)
    return (
        policy.allowing_rule(own, name, policy.PROTOCOLS.get(protocol, 0), port, stack_of(name)) is not None
    )


def compare_with_model(
    wire: Wire, rng: random.Random, rules: Rules, client: Task, server: Task
) -> list[bool]:
    """Check random requests and their replies, and return the requests' verdicts."""
    port = next(_client_ports)  # a new one, or a request could be the reply to an earlier packet
    requests = [
        Packet(protocol, rng.choice(EDGES) + rng.randint(-1, 1), rng.choice((4, 6)), client_port=port)
        for protocol in ("tcp", "udp") * 5 + ("icmp", "sctp")
    ]
    allowed = [model(rules, client, server, each.protocol, each.port) for each in requests]
    assert wire.delivered(client, server, requests) == allowed, (rules, client, server, requests)
    answered = [
        is_allowed or (each.protocol != "icmp" and model(rules, server, client, each.protocol, port))
        for each, is_allowed in zip(requests, allowed, strict=True)
    ]
    replies = [each._replace(reply=True) for each in requests]
    assert wire.delivered(server, client, replies) == answered, (rules, client, server, replies)
    return allowed


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.kernel)])
def test_kernel_agrees_with_the_model_as_rules_and_tasks_change(
    lab: Lab, wire: Wire, *, encrypted: bool
) -> None:
    """SEED and ROUNDS select other and longer runs."""
    rng, hosts = random.Random(os.environ.get("SEED", "1")), [lab.host(f"w{each}") for each in (1, 2, 3)]
    tasks: dict[int, Task] = {}
    verdicts = []
    for serial in range(int(os.environ.get("ROUNDS", "2" if encrypted else "10"))):
        for number in rng.sample(range(10, 15), 2 if tasks else 5):
            tasks[number] = Task(rng.choice((*SERVICES, policy.ATTACHED)), rng.choice(hosts), number, serial)
        names = rng.sample(SERVICES, rng.choice((3, 4, 4)))
        rules = {name: [random_rule(rng) for _ in range(rng.randrange(9))] for name in names}
        if serial % 4 == 3:
            rng.choice(hosts).restart()
        with capture_logs() as logs:
            deploy(list(tasks.values()), rules, on=hosts, encrypted=encrypted)
        assert [each for each in logs if each["log_level"] == "warning"] == []
        for client, server in permutations(tasks.values(), 2):
            verdicts += compare_with_model(wire, rng, rules, client, server)
    assert set(verdicts) == {True, False}


def test_connections_and_large_datagrams_pass_through_a_virtual_ip(tiers: Tiers) -> None:
    _, api, db = tiers
    state = state_of(api.host, tiers, make_policy(tiers, RULES))
    virtuals = VirtualIp("10.0.1.2", (db.ip(),)), VirtualIp("fd00:5::a00:102", (db.ip(6),))
    api.host.apply(replace(state, networks=(replace(state.networks[0], virtuals=virtuals),)))
    for family, virtual in zip((socket.AF_INET, socket.AF_INET6), virtuals, strict=True):
        with api.open(family, socket.SOCK_STREAM) as client, pytest.raises(ConnectionRefusedError):
            client.connect((virtual.address, 80))
        with api.open(family, socket.SOCK_DGRAM) as client, db.open(family, socket.SOCK_DGRAM) as server:
            server.bind(("", 53))
            client.sendto(bytes(4000), (virtual.address, 53))
            server.sendto(*server.recvfrom(5000))
            assert len(client.recv(5000)) == 4000


def test_the_receiver_alone_drops_stray_segments_fragments_and_false_replies(
    tiers: Tiers, wire: Wire
) -> None:
    web, api, db = tiers
    deploy(tiers, RULES, "off", on=[web.host])
    assert nft(web, "list ruleset") == ""
    for version in (4, 6):
        syn = Packet(version=version)
        sent = [syn, syn._replace(flags=ACK), packets.fragments(syn.ip_packet(web, db), 16)[1]]
        assert wire.delivered(web, db, sent) == [False] * 3
    assert wire.delivered(api, db, [Packet(), Packet(port=81, flags=ACK)]) == [True, False]
    deploy(tiers, RULES, on=[web.host])
    deploy(tiers, RULES, "off", on=[db.host])
    syn = Packet(reply=True, flags=SYN)
    hidden_flags = packets.fragments(syn.ip_packet(db, api), 8)[1]
    sent = [Packet(reply=True), syn, hidden_flags, Packet("udp", 53, reply=True)]
    assert wire.delivered(db, api, sent) == [True, False, False, False]


def test_removing_a_rule_ends_its_connections(tiers: Tiers, wire: Wire) -> None:
    _, api, db = tiers
    requests = [Packet(flags=ACK), Packet("udp", 53)]
    for rules, passes in ((RULES, True), ({**RULES, "db": ["api:81"]}, False)):
        deploy(tiers, rules)
        assert wire.delivered(api, db, requests) == [passes] * 2
        assert wire.delivered(db, api, [each._replace(reply=True) for each in requests]) == [passes] * 2


def test_a_reused_address_inherits_nothing_even_if_the_receiver_is_not_told(tiers: Tiers, wire: Wire) -> None:
    web, api, db = tiers
    assert wire.passes(api, db, Packet("udp", 53))
    deploy((web, successor := replace(api, serial=1), db), RULES, on=[api.host])
    assert wire.passes(successor, db)
    assert not wire.passes(db, successor, Packet("udp", 53, reply=True))
    deploy((web, other := replace(api, service="web"), db), RULES, on=[api.host])
    assert not wire.passes(other, db)
    assert nft(api, "list sets").count("set sent_") == 2


def test_an_endpoint_has_no_identity_once_its_node_stops_running_the_service(
    lab: Lab, tiers: Tiers, wire: Wire
) -> None:
    web, api, db = tiers
    db.host.apply(state_of(db.host, tiers, make_policy((web, db), RULES)))
    assert not wire.passes(api, db)
    assert flows(lab) == ["@unknown db 80/tcp DENIED 1"]
    deploy(tiers, RULES)
    assert wire.passes(api, db)


def test_enforcement_udp_requests_and_flows_survive_a_restart(lab: Lab, tiers: Tiers, wire: Wire) -> None:
    web, api, db = tiers
    for host in lab.hosts:
        host.restart()
    assert not wire.passes(web, db)
    assert wire.passes(api, db, Packet("udp", 53))
    deploy(tiers, RULES)
    assert wire.passes(db, api, Packet("udp", 53, reply=True))
    assert flows(lab) == ["api db 53/udp ALLOWED 1", "web db 80/tcp DENIED 1"]
    for host in lab.hosts:
        host.restart()
    deploy(tiers, RULES, "off")
    assert wire.passes(web, db)


def test_a_changed_table_is_repaired(tiers: Tiers, wire: Wire) -> None:
    web, api, _ = tiers
    table, host = "bridge swarmnet-policy", web.host
    for change in (
        "flush ruleset",
        f"insert rule {table} forward accept",
        f"add table {table} {{ flags dormant; }}",
    ):
        assert host.run(host.datapath.reconcile()).repairs == {}
        nft(web, change)
        assert wire.passes(web, api)
        assert host.run(host.datapath.reconcile()).repairs == {NETWORK: "network policy reinstalled: 1"}
        assert not wire.passes(web, api)


def test_no_task_is_connected_while_the_table_cannot_be_loaded(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: str) -> None:
        raise OSError(errno.EOPNOTSUPP, "no bridge family")

    tasks = [db := Task("db", host := lab.host("w1"), 13)]
    assert Ability.NETWORK_POLICY.present() in host.datapath.abilities
    deploy((), RULES, "off", on=[host])
    with monkeypatch.context() as patch:
        patch.setattr(libnftables, "run", refuse)
        report = host.apply(state_of(host, tasks, make_policy(tasks, RULES)))
    assert "network policy: no bridge family" in report.sandboxes[db.id]
    assert not host.datapath.sandbox_namespace(db.id).exists()
    deploy(tasks, RULES)


def test_a_network_is_cut_off_while_its_table_cannot_be_restored(lab: Lab) -> None:
    def refuse(_: str) -> None:
        raise OSError("refused")

    tasks = web, api = Task("web", host := lab.host("w1"), 11), Task("api", host, 12)
    deploy(tasks, rules := {"web": [], "api": ["web:53/udp"]})
    with (
        api.open(socket.AF_INET, socket.SOCK_DGRAM) as server,
        web.open(socket.AF_INET, socket.SOCK_DGRAM) as client,
    ):
        server.bind(("", 53))
        nft(web, "flush ruleset")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(libnftables, "run", refuse)
            assert "policy: refused" in host.run(host.datapath.reconcile()).networks[NETWORK].error
            client.sendto(b"unchecked", (api.ip(), 53))
            assert silent(server, 0.2)
        deploy(tasks, rules)
        client.sendto(b"allowed", (api.ip(), 53))
        assert server.recv(99) == b"allowed"


def test_learn_mode_passes_everything_and_records_requests_only(lab: Lab, tiers: Tiers, wire: Wire) -> None:
    web, api, db = tiers
    deploy(tiers, RULES, "learn")
    requests = [Packet(), Packet(port=81, flags=ACK), Packet("udp", 54), Packet("icmp"), Packet("icmp", 1, 6)]
    for _ in range(2):
        assert all(wire.delivered(api, db, requests))
        assert all(wire.delivered(db, api, [each._replace(reply=True) for each in requests]))
    assert wire.passes(web, api)
    assert flows(lab) == [
        "api db 54/udp WOULD_DENY 2",
        "api db 80/tcp ALLOWED 2",
        "api db 81/tcp WOULD_DENY 2",
        "api db icmp WOULD_DENY 4",
        "web api 80/tcp WOULD_DENY 1",
    ]
    (flow,) = web.host.run(web.host.datapath.flows(FlowsQuestion(network_id=NETWORK))).flows
    assert flow.last_seen.seconds == pytest.approx(time.time(), abs=60)


def test_a_port_scan_is_bounded_and_does_not_evict_other_flows(lab: Lab, tiers: Tiers, wire: Wire) -> None:
    web, api, _ = tiers
    host = web.host
    assert not wire.passes(api, web)
    assert not any(wire.delivered(web, api, [Packet(port=1 + each) for each in range(MAX_FLOWS + 500)]))
    answer = host.run(host.datapath.flows(FlowsQuestion(network_id=NETWORK)))
    assert (len(answer.flows), answer.skipped_packets) == (MAX_FLOWS, 501)
    assert host.run(host.datapath.policy_counters())[NETWORK]["denied"] == MAX_FLOWS + 501
    for _ in range(2):
        assert host.run(host.datapath.reconcile()).repairs == {}
    assert not wire.passes(api, web, Packet(port=81))
    assert flows(lab)[:2] == ["api web 80/tcp DENIED 1", "api web 81/tcp DENIED 1"]


def test_a_task_with_too_many_udp_flows_affects_no_other(
    lab: Lab, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ruleset, "_MAX_UDP_FLOWS", 2)
    host = lab.host("w1")
    *clients, db = tasks = Task("api", host, 11), Task("api", host, 12), Task("db", host, 13)
    deploy(tasks, RULES)
    requests = [Packet("udp", 53, client_port=40000 + each) for each in range(5)]
    for client in clients:
        assert all(wire.delivered(client, db, requests))
        assert wire.delivered(db, client, [each._replace(reply=True) for each in requests]) == [True] * 4 + [
            False
        ]


def test_a_moving_address_has_no_identity_until_it_is_bound_to_its_new_node(
    lab: Lab, tiers: Tiers, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOMEM, "no memory")

    web, api, db = tiers
    deploy(tiers, RULES, "off", on=[web.host])
    tasks = Task("api", lab.bare("w3"), web.number), api, db
    monkeypatch.setattr(Links, "put_forwards", refuse)
    db.host.apply(state_of(db.host, tasks, make_policy(tasks, RULES)))
    assert not wire.passes(web, db)
    assert flows(lab) == ["@unknown db 80/tcp DENIED 1"]
