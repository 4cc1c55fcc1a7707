"""Egress rules in the kernel: verdicts against the reference model, names, flows, restarts and repair."""

import random
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from itertools import product
from pathlib import Path
from threading import Barrier, Event
from typing import TypeVar

import dns.message
import pytest
from tests.kernel.hosts import Lab, silent, task_id
from tests.kernel.test_egress import run
from tests.kernel.test_egress_gate import FLUSH_ALL, listening
from tests.kernel.test_published_ports import add_ipv6, publishing, reached_from, serving
from tests.support.permissive import ignore
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.network.dns.test_resolver import respond

from swarmnet.api.v1.flows_pb2 import VERDICT_ALLOWED, VERDICT_DENIED, VERDICT_WOULD_DENY, FlowsQuestion
from swarmnet.core.abilities import Ability
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.rules.egress_elements import TABLE_NAME, EgressPolicy
from swarmnet.core.network.rules.egress_policy import allowing_rule, parse_rules
from swarmnet.core.network.rules.policy import PROTOCOLS, Mode
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.netlink.scanner import Urgency

T = TypeVar("T")
NODE, FAR, NODE_V6, FAR_V6 = "10.133.0.1", "10.133.0.2", "fd00:133::1", "fd00:133::2"


class Scene:
    """A worker with a task of the service `api`, which publishes a port, and an outside host."""

    def __init__(self, lab: Lab) -> None:
        self.worker, self.outside = lab.host("w1"), lab.bare("x")
        self.id = task_id(self.worker)
        self.wanted = publishing(self.worker, self.outside, HostPort("tcp", 8080, 80))
        for each in (self.worker, self.outside):
            add_ipv6(each)

    def apply(self, *rules: str, mode: Mode = Mode.ENFORCE, hosts: tuple[str, ...] = ()) -> dict[str, str]:
        policy = None if mode is Mode.OFF else EgressPolicy("api", mode, rules, hosts, "id-of-api")
        task = replace(self.wanted.sandboxes[0], egress_policy=policy)
        return dict(self.worker.apply(replace(self.wanted, sandboxes=(task,))).sandboxes)

    def inside(self, work: Callable[[], T]) -> T:
        return self.worker.run(self.worker.datapath.run_in_sandbox(self.id, work))

    def resolve(self, name: str, *addresses: str) -> None:
        packed = [ip_address(each).packed for each in addresses]
        if admitted := self.worker.datapath.admit_resolved(self.id, name, packed):
            admitted.result(TIMEOUT_S)

    def passes(self, address: str, protocol: str = "udp", port: int = 80) -> bool:
        """Report whether a first packet gets out. Except for TCP, the sender learns of a drop at once."""
        family = family_of(address)
        icmp, echo = (58, b"\x80" + bytes(7)) if ":" in address else (1, b"\x08\0\xf7\xff" + bytes(4))
        kind = {
            "tcp": (socket.SOCK_STREAM, 0),
            "udp": (socket.SOCK_DGRAM, 0),
            "icmp": (socket.SOCK_RAW, icmp),
        }
        with self.inside(lambda: socket.socket(family, *kind[protocol])) as sock:
            sock.settimeout(TIMEOUT_S)
            try:
                if protocol == "tcp":
                    sock.setblocking(False)
                    sock.connect_ex((address, port))
                    return self._sent_segment(sock)
                sock.sendto(echo, (address, port))
            except PermissionError:
                return False
        return True

    def _sent_segment(self, sock: socket.socket) -> bool:
        """Report whether the socket's SYN has appeared on the link that `tap` watches."""
        with suppress(BlockingIOError):
            while frame := self.tap.recv(100, socket.MSG_DONTWAIT):
                protocol, at = (frame[23], 34) if frame[12] == 8 else (frame[20], 54)
                if (protocol, int.from_bytes(frame[at : at + 2])) == (6, sock.getsockname()[1]):
                    return True
        return False

    def open_tap(self) -> socket.socket:
        self.tap: socket.socket = self.inside(
            lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        )
        return self.tap

    def flows(self) -> set[tuple[str, int, int, int]]:
        found = self.worker.run(self.worker.datapath.flows(FlowsQuestion(egress_of=["api"]))).flows
        return {(each.destination, each.port, each.verdict, each.packets) for each in found}

    def repairs(self) -> str:
        return str(self.worker.run(self.worker.datapath.reconcile()).repairs or "")


@pytest.fixture
def scene(lab: Lab) -> Scene:
    made = Scene(lab)
    assert made.apply() == {}
    assert Ability.EGRESS_POLICY.present() in made.worker.datapath.abilities
    return made


def test_verdicts_match_the_reference_model(scene: Scene) -> None:
    names = {FAR: "a.test", FAR_V6: "x.y.a.test", NODE: "ba.test", NODE_V6: "b.a.test"}
    destinations = [*names.values(), "*.a.test", "*.test", FAR, "10.133.0.0/31", "0.0.0.0/0"]
    destinations += [f"[{FAR_V6}]", "[fd00::/8]", "[::/0]"]
    ports = ["", ":tcp", ":udp", ":icmp", ":80", ":81/udp", ":80-81", ":81-65535/udp"]
    probes = [("icmp", 0), *product(("tcp", "udp"), (80, 81, 82))]
    with serving(scene.worker, 80) as server:  # replies need no rule; this also resolves the gateway
        assert [reached_from(scene.outside, each, 8080, server) for each in (NODE, NODE_V6)] == [FAR, FAR_V6]
    for address, name in names.items():
        scene.resolve(name, address)
    rng = random.Random(1)
    with scene.open_tap():
        for _ in range(40):
            texts = [rng.choice(destinations) + rng.choice(ports) for _ in range(rng.randrange(7))]
            assert scene.apply(*texts) == {}
            for ends, (protocol, port) in product(names.items(), probes):
                allowed = any(allowing_rule(parse_rules(texts), e, PROTOCOLS[protocol], port) for e in ends)
                assert scene.passes(ends[0], protocol, port) == allowed, (texts, ends, protocol, port)
    assert scene.repairs() == ""


@pytest.mark.parametrize("asked", ["db.corp.test", "db"])
def test_a_dns_answer_allows_its_address(scene: Scene, lab: Lab, asked: str) -> None:
    scene.apply("*.corp.test:80/udp")
    worker, files = scene.worker, HostFiles(lab.directory / "none", lab.directory / "none")
    datapath = worker.datapath
    resolvers = Resolvers(
        datapath.run_in_sandbox, files, lab.directory / "names", datapath.admit_resolved, capture=ignore
    )
    worker.run(resolvers.serve({scene.id: View("me", (), (), resolvers=(FAR,), search=("corp.test",))}))
    try:
        assert not scene.passes(FAR)
        with listening(scene.outside, FAR, 53) as upstream, worker.task_socket(scene.id) as client:
            client.sendto(dns.message.make_query(asked, "A").to_wire(), (RESOLVER_ADDRESS, 53))
            query, sender = upstream.recvfrom(512)
            upstream.sendto(respond(dns.message.from_wire(query), FAR).to_wire(), sender)
            client.recv(512)
            client.sendto(b"at once", (FAR, 80))
        assert not scene.passes(FAR, port=53)
    finally:
        worker.run(resolvers.close())


def test_a_dns_answer_waits_for_neither_a_pass_nor_a_scan(scene: Scene) -> None:
    scene.apply("a.test:80/udp")
    datapath, held, release = scene.worker.datapath, Barrier(3), Event()

    def hold() -> None:
        held.wait(TIMEOUT_S)
        release.wait()

    datapath.scanner.submit(Urgency.LOOKUP, hold)
    with scene.worker.task_socket(scene.id) as client, ThreadPoolExecutor(1) as caller:
        try:
            caller.submit(scene.worker.run, datapath.run_in_sandbox(scene.id, hold))
            held.wait(TIMEOUT_S)
            with pytest.raises(PermissionError):
                client.sendto(b"denied", (FAR, 80))
            scene.resolve("a.test", FAR)
            client.sendto(b"allowed", (FAR, 80))
        finally:
            release.set()


def test_lookups_under_a_rule_leave_no_conntrack_entry(scene: Scene) -> None:
    with scene.worker.task_socket(scene.id) as client:
        client.sendto(b"a.test?", (RESOLVER_ADDRESS, 53))
    assert RESOLVER_ADDRESS not in scene.inside(Path("/proc/thread-self/net/nf_conntrack").read_text)


def test_a_connection_outlasts_enforcement_and_ends_with_its_rule(scene: Scene) -> None:
    scene.apply(mode=Mode.LEARN)
    scene.resolve("a.test", FAR)
    with (
        scene.outside.here(lambda: socket.create_server((FAR, 80))) as server,
        scene.inside(lambda: socket.create_connection((FAR, 80), TIMEOUT_S)) as client,
        server.accept()[0] as accepted,
    ):
        scene.apply("a.test:80")
        client.send(b"allowed")
        assert not silent(accepted, TIMEOUT_S)
        scene.apply("b.test:80")
        client.send(b"denied")
        assert silent(accepted, 0.2)


def test_flows_have_names_and_outlast_the_task(scene: Scene) -> None:
    scene.passes(FAR_V6, "icmp", 0)
    scene.apply("fixed.test", mode=Mode.LEARN, hosts=(f"Fixed.test:{NODE}",))
    scene.resolve("a.test", FAR)
    scene.resolve("not; a name", FAR)
    assert all(map(scene.passes, (FAR, FAR, NODE)))
    scene.worker.apply(replace(scene.wanted, sandboxes=()))
    assert scene.flows() == {
        (FAR_V6, 0, VERDICT_DENIED, 1),
        ("a.test", 80, VERDICT_WOULD_DENY, 2),
        ("fixed.test", 80, VERDICT_ALLOWED, 1),
    }
    scene.apply("a.test")
    assert not scene.passes(FAR)  # the next owner of the address inherits nothing


def test_rules_and_names_survive_a_restart_and_a_flush(scene: Scene) -> None:
    scene.apply("a.test")
    scene.resolve("a.test", FAR)
    scene.worker.restart()
    scene.resolve("a.test", FAR_V6)
    assert list(map(scene.passes, (FAR, FAR_V6, NODE))) == [True, True, False]
    scene.apply("a.test:udp")
    assert scene.repairs() == ""
    run(scene.worker, "sh", "-c", FLUSH_ALL)
    assert list(map(scene.passes, (FAR, FAR_V6, NODE))) == [True, True, False]
    scene.worker.restart()
    scene.apply(mode=Mode.OFF)
    assert TABLE_NAME not in scene.inside(lambda: subprocess.getoutput("nft list tables"))


def test_name_resolved_while_the_worker_stops_is_allowed_and_is_no_damage(scene: Scene) -> None:
    scene.apply("a.test")
    scene.worker.run(scene.worker.datapath.wind_down())
    scene.resolve("a.test", FAR)
    assert scene.passes(FAR)
    scene.worker.restart()
    scene.apply("a.test")
    assert (scene.passes(FAR), scene.repairs()) == (True, "")


def test_damage_is_repaired(scene: Scene) -> None:
    scene.apply("a.test")
    scene.resolve("a.test", FAR)
    for command in (
        f"nft flush chain inet {TABLE_NAME} outgoing",
        f"nft add element inet {TABLE_NAME} named0_4 {{ {NODE} }}",
        f"nft delete table netdev {TABLE_NAME}",
        "nft flush ruleset",
        "ip link delete eth1",
    ):
        scene.inside(lambda words=command: subprocess.run(words.split(), check=True))  # type: ignore[misc]
        assert scene.repairs(), command
        assert (scene.passes(FAR), scene.passes(NODE), scene.repairs()) == (True, False, "")


def test_a_task_is_cut_off_while_its_policy_is_refused(scene: Scene) -> None:
    def refuse(_: object) -> None:
        raise OSError("refused")

    scene.apply(mode=Mode.OFF)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(libnftables, "run", refuse)
        scene.apply(FAR)  # a running task gets its first policy after the pass
        assert list(map(scene.passes, (NODE, NODE_V6))) == [False, False]
        assert "egress policy: refused" in scene.apply(FAR)[scene.id]
    scene.worker.restart()
    assert scene.apply(FAR) == {}
    assert (scene.passes(FAR), scene.passes(NODE)) == (True, False)


@pytest.mark.parametrize("address", [NODE, NODE_V6])
def test_clients_from_before_the_policy_still_get_data(lab: Lab, address: str) -> None:
    scene = Scene(lab)
    scene.apply(mode=Mode.OFF)
    with (
        serving(scene.worker, 80) as server,
        scene.outside.here(lambda: socket.create_connection((address, 8080), TIMEOUT_S)) as client,
        server.accept()[0] as accepted,
    ):
        assert scene.apply() == {}
        accepted.send(b"pushed")
        assert scene.flows() == set()
        assert client.recv(10) == b"pushed"
