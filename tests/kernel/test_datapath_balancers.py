"""Load balancing of virtual IPs in a task's namespace, with the preferred NAT backend and the fallback."""

import errno
import os
import socket
import subprocess
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from threading import Event
from typing import TypeVar

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.core.abilities import Ability
from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import Balancer, MeshPort, RetiredBackend, VirtualIp
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network.abilities import back_end_of, probe_network
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.firewall.namespace_tables import NamespaceTables
from swarmnet.worker.network.firewall.xtables import XtablesNat
from swarmnet.worker.network.nat.balancers import BACK_ENDS, BackEnd, Balancers
from swarmnet.worker.network.nat.nftables_nat import NftablesNat, OldNftablesNat
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.netlink.scanner import Scanner
from swarmnet.worker.network.overlay.namespaces import Namespaces

T = TypeVar("T")
WEB, DB, TASKS = "10.0.1.2", "10.0.1.9", ("10.0.1.3", "10.0.1.4", "10.0.1.5")


def balancer(virtuals: Iterable[VirtualIp], ports: Iterable[MeshPort] = ()) -> Balancer:
    return Balancer(tuple(virtuals), tuple(ports))


class Task:
    """A namespace that acts as both client and backends: all backend addresses are on its loopback."""

    def __init__(self, folder: Path, back_end: BackEnd | None) -> None:
        self.namespaces = Namespaces(folder)
        self.namespaces.create("t-1")
        netlink = self.namespaces.netlink("t-1")
        lo = rt.list_links(netlink)["lo"].index
        netlink.execute(rt.set_up(lo), *(rt.new_address(lo, f"{each}/24") for each in TASKS))
        self.back_end = back_end
        self.made: list[Balancers] = []
        self.scanner = Scanner()
        self.balancers = self.new_balancers()

    def new_balancers(self) -> Balancers:
        self.repairs: list[str] = []
        self.tables = NamespaceTables(self.namespaces, lambda _, what: self.repairs.append(what))
        made = Balancers(self.namespaces, self.tables, self.scanner)
        made.back_end = self.back_end
        self.made.append(made)
        return made

    def close(self) -> None:
        for each in (self.scanner, *self.made, self.namespaces):
            each.close()
        self.namespaces.remove("t-1")

    def listed(self, *options: str) -> str:
        return self.inside(lambda: subprocess.check_output(["nft", *options, "list", "ruleset"], text=True))

    def put(self, *virtuals: VirtualIp) -> None:
        self.balancers.put("t-1", balancer(virtuals))
        self.settle()

    def settle(self) -> None:
        self.scanner.drained().result(TIMEOUT_S)

    def inside(self, work: Callable[[], T]) -> T:
        with self.namespaces.entered("t-1"):
            return work()

    def connected(self, address: str = WEB) -> socket.socket:
        return self.inside(lambda: socket.create_connection((address, 80), 5))


@pytest.fixture(params=BACK_ENDS, ids=lambda each: each.name)
def task(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Task]:
    """A task with each NAT backend."""
    made = Task(tmp_path, request.param)
    yield made
    made.close()


@pytest.fixture
def server(task: Task) -> Iterator[socket.socket]:
    with task.inside(lambda: socket.create_server(("0.0.0.0", 80))) as server:
        yield server


def answered_by(task: Task, server: socket.socket) -> str:
    with task.connected():
        accepted, _ = server.accept()
        with accepted:
            return str(accepted.getsockname()[0])


def test_connections_are_spread_over_all_backends(task: Task, server: socket.socket) -> None:
    task.put(VirtualIp(WEB, TASKS), VirtualIp(DB, TASKS[:1]))
    seen = [answered_by(task, server) for _ in range(60)]
    assert set(seen) == set(TASKS)
    assert min(map(seen.count, TASKS)) >= 6, "about a third each"


def test_connection_survives_removal_of_its_backend(task: Task, server: socket.socket) -> None:
    task.put(VirtualIp(WEB, TASKS[:1]))
    with task.connected() as client:
        accepted, _ = server.accept()
        with accepted:
            task.put(VirtualIp(WEB, TASKS[1:2]))
            client.sendall(b"still here")
            assert accepted.recv(100) == b"still here"
    assert answered_by(task, server) == TASKS[1]


@pytest.mark.parametrize("probed", [*BACK_ENDS, None])
def test_restart_keeps_the_back_end_of_a_running_task(task: Task, server: socket.socket, probed) -> None:
    task.put(VirtualIp(WEB, TASKS[:1]))
    first, rules = task.back_end, task.listed("--terse")
    task.back_end = probed
    task.balancers = task.new_balancers()
    task.put(VirtualIp(WEB, TASKS[1:2]))
    assert (answered_by(task, server), task.listed("--terse")) == (TASKS[1], rules)
    assert (6 in task.balancers.ip_versions()) == {first, probed}.isdisjoint({XtablesNat, None})


@pytest.mark.parametrize("task", [NftablesNat], indirect=True)
@pytest.mark.parametrize(("refused", "versions"), [(" . numgen ", {4, 6}), ("numgen", {4})])
def test_probe_finds_a_back_end_for_a_task_whose_empty_balancer_was_accepted(
    task: Task, server: socket.socket, monkeypatch: pytest.MonkeyPatch, refused: str, versions: set[int]
) -> None:
    """nftables 1.0.2 refuses the first text, and LinuxKit's kernel the second."""
    run = libnftables.run
    monkeypatch.setattr(libnftables, "run", lambda text: run("refused" if refused in text else text))
    task.balancers.put("t-1", balancer([], [MeshPort("tcp", 8080, 80, ())]))
    task.back_end = back_end_of(table := probe_network())
    task.balancers = task.new_balancers()
    task.put(VirtualIp(WEB, TASKS[1:2]))
    assert (answered_by(task, server), task.balancers.ip_versions()) == (TASKS[1], versions)
    assert Ability.IPV6_BALANCING.row_in(table).available == (6 in versions)


nftables_only = pytest.mark.parametrize("task", [NftablesNat, OldNftablesNat], indirect=True)


@nftables_only
def test_backends_change_without_a_change_of_rules(task: Task) -> None:
    def rules(targets: tuple[str, ...]) -> str:
        task.balancers.put("t-1", balancer([VirtualIp(WEB, targets)], [MeshPort("tcp", 8080, 80, targets)]))
        listed = task.listed()
        assert {each for each in TASKS if each in listed} == set(targets)
        return task.listed("--handle", "--terse")

    assert rules(TASKS) == rules(TASKS[1:]) == rules(())


@nftables_only
def test_connections_reach_exactly_the_backends_after_any_changes(task: Task, server: socket.socket) -> None:
    random, addresses = Random(1), [f"10.0.1.{each}" for each in range(100, 140)]
    for count in (3, 2, 9, 1, 20, 5, 8):
        targets = random.sample(addresses, count)
        task.put(VirtualIp(DB, TASKS), VirtualIp(WEB, tuple(targets)))
        assert {answered_by(task, server) for _ in range(20 * count)} == set(targets)


@nftables_only
def test_no_connection_is_missed_during_changes_and_restarts(task: Task, server: socket.socket) -> None:
    done = Event()

    def connect() -> set[str]:
        seen = {answered_by(task, server)}
        while not done.is_set():
            seen.add(answered_by(task, server))
        return seen

    task.put(VirtualIp(WEB, TASKS))
    with ThreadPoolExecutor(1) as thread:
        seen = thread.submit(connect)
        try:
            for step in range(60):
                if step % 20 == 0:
                    task.balancers = task.new_balancers()
                task.put(VirtualIp(WEB, TASKS[step % 3 :]))
        finally:
            done.set()
        assert seen.result() <= set(TASKS)


@nftables_only
def test_rules_of_a_previous_release_are_replaced(task: Task, server: socket.socket) -> None:
    rule = f"ip daddr {WEB} dnat ip to numgen random mod 2 map {{ 0 : {TASKS[0]}, 1 : {TASKS[1]} }}"
    chains = f"chain mark-nat {{ }}; chain output {{ type nat hook output priority -100; {rule}; }};"
    task.inside(lambda: libnftables.run(f"table inet swarmnet {{ {chains} }}"))
    with task.connected() as client, server.accept()[0] as accepted:
        assert task.balancers.read(["t-1"]) == {}
        task.put(VirtualIp(WEB, TASKS[2:]))
        client.sendall(b"still here")
        assert accepted.recv(100) == b"still here"
    assert answered_by(task, server) == TASKS[2]


@nftables_only
@pytest.mark.parametrize(
    "damage",
    [
        "delete table inet swarmnet",
        "flush chain inet swarmnet output",
        "flush map inet swarmnet vip_backends4",
    ],
)
def test_removed_rules_are_detected_and_reinstalled(task: Task, server: socket.socket, damage: str) -> None:
    task.put(VirtualIp(WEB, TASKS[2:]))
    task.inside(lambda: libnftables.run(damage))
    for _ in range(2):
        task.tables.repair()
    assert task.repairs == ["load balancer of a container reinstalled"]
    assert {answered_by(task, server) for _ in range(20)} == {TASKS[2]}


@nftables_only
@pytest.mark.parametrize(
    ("command", "intact"), [("add table inet other", True), ("flush map inet swarmnet vip_backends4", False)]
)
def test_integrity_check_is_correct_after_updates(task: Task, command: str, intact: bool) -> None:
    web, many = VirtualIp(WEB, TASKS), tuple(f"10.9.{n // 250}.{n % 250 + 1}" for n in range(2000))
    task.put(web)
    task.inside(lambda: libnftables.run(command))
    task.put(web, VirtualIp("10.8.0.1", many))
    task.put(web, VirtualIp("10.8.0.1", many[5:]), VirtualIp("10.8.0.2", ()))
    task.tables.repair()
    assert (not task.repairs) == intact


def test_unanswered_connection_moves_to_another_backend(task: Task, server: socket.socket) -> None:
    """The backend had exited before this node learned of it."""
    drop_rule = ["iptables-legacy", "-A", "INPUT", "-d", TASKS[0], "-p", "tcp", "--dport", "80", "-j", "DROP"]
    task.inside(lambda: subprocess.run(drop_rule, check=True))
    task.put(VirtualIp(WEB, TASKS[:1]))
    with task.inside(socket.socket) as client:
        client.setblocking(False)
        assert client.connect_ex((WEB, 80)) == errno.EINPROGRESS
        task.put(VirtualIp(WEB, TASKS[1:2]))
        server.settimeout(TIMEOUT_S)
        with server.accept()[0] as accepted:
            assert accepted.getsockname()[0] == TASKS[1]


def test_connection_survives_its_service_and_nat_is_installed_only_on_demand(
    task: Task, server: socket.socket
) -> None:
    task.put()
    assert not has_nat_rules(task)
    task.put(VirtualIp(WEB, TASKS))
    with task.connected() as client:
        accepted, _ = server.accept()
        with accepted:
            task.put()
            client.sendall(b"still here")
            assert accepted.recv(100) == b"still here"
    assert has_nat_rules(task)


def has_nat_rules(task: Task) -> bool:
    return bool(task.balancers._used_back_ends("t-1"))


def bound(address: str, port: int = 53) -> socket.socket:
    """Return a bound UDP socket in the namespace of the calling thread."""
    made = socket.socket(family_of(address), socket.SOCK_DGRAM)
    made.bind((address, port))
    made.settimeout(5)
    return made


def udp_reaches(client: socket.socket, address: str, server: socket.socket) -> bool:
    """Report whether the client's datagram to `address` reaches the server. Send errors are ignored."""
    text = os.urandom(8)
    with suppress(OSError):
        client.sendto(text, (address, 53))
    server.settimeout(0.2)
    with suppress(TimeoutError):
        while server.recv(10) != text:
            pass  # left over from an earlier call
        return True
    return False


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def version(task: Task, request: pytest.FixtureRequest) -> int:
    """The IP version. The fallback supports only IPv4, so IPv6 always uses the preferred backend."""
    if request.param == 6:
        if task.back_end is XtablesNat:
            task.back_end = NftablesNat
            task.balancers = task.new_balancers()
        netlink = task.namespaces.netlink("t-1")
        task.namespaces.enable_ipv6("t-1", ["lo"])
        lo = rt.list_links(netlink)["lo"].index
        netlink.execute(*(rt.new_address(lo, f"{to_ipv6(each)}/64") for each in TASKS))
    return int(request.param)


def to_ipv6(address: str) -> str:
    return f"fd00::{address.rpartition('.')[2]}"


def test_udp_flow_follows_backend_changes(task: Task, version: int) -> None:
    """The client keeps one source port, from before there is a backend and through every update."""
    virtual, first, second = ((each, to_ipv6(each))[version == 6] for each in (WEB, *TASKS[:2]))
    with (
        task.inside(lambda: bound(first)) as one,
        task.inside(lambda: bound(second)) as two,
        task.inside(lambda: bound("::" if version == 6 else "0.0.0.0", 5353)) as client,
    ):
        for targets in ((), (first,), (second,), (), (first, second), (first,)):
            task.put(VirtualIp(virtual, targets))
            receivers = {
                each for each, server in ((first, one), (second, two)) if udp_reaches(client, virtual, server)
            }
            assert len(receivers) == bool(targets)
            assert receivers <= set(targets)
        task.put(VirtualIp(virtual, (first, second)))
        assert [udp_reaches(client, virtual, one) for _ in range(5)] == [True] * 5, (
            "a flow keeps its backend if it can"
        )


def test_withdrawn_backends_still_answer_their_udp_requests(task: Task, version: int) -> None:
    """One socket sends a request to each backend in turn, and all replies come after the last has left."""
    virtual, *backends = ((each, to_ipv6(each))[version == 6] for each in (WEB, *TASKS))
    with ExitStack() as stack:
        client = stack.enter_context(task.inside(lambda: bound(backends[0], 5353)))
        requests = []
        for backend in backends:
            server = stack.enter_context(task.inside(partial(bound, backend)))
            task.put(VirtualIp(virtual, (backend,)))
            client.sendto(backend.encode(), (virtual, 53))
            requests.append((server, *server.recvfrom(100)))
        task.put(VirtualIp(virtual, ()))
        for server, text, source in requests:
            server.sendto(text, source)
            reply, sender = client.recvfrom(100)
            assert (reply, sender[:2]) == (text, (virtual, 53))
        task.put(VirtualIp(virtual, (backend,)))
        client.sendto(b"again", (virtual, 53))
        assert server.recvfrom(100) == (b"again", source), "a backend that returns sees the same client port"


def retire(task, virtual, backend, *, is_abrupt=True):
    retired = RetiredBackend(
        "net", frozenset({backend}), frozenset({virtual}), is_published=False, is_abrupt=is_abrupt
    )
    task.balancers.reset_connections("t-1", [retired])
    task.settle()


def sweep(task):
    task.balancers.delete_dead_connections(Desired("node", 1, "192.0.2.1", (), ()))
    task.settle()


@pytest.mark.parametrize("case", ["replaced", "last backend", "restarted worker", "orderly"])
def test_connection_is_reset_only_once_its_backend_is_retired(task, version, case):
    virtual, old, new, other = ((each, to_ipv6(each))[version == 6] for each in (WEB, *TASKS))
    task.put(VirtualIp(virtual, (old,)))
    with (
        task.inside(lambda: socket.create_server((old, 80), family=family_of(old))) as server,
        task.connected(virtual) as client,
        server.accept()[0] as accepted,
    ):
        accepted.settimeout(TIMEOUT_S)
        if case == "restarted worker":
            task.balancers = task.new_balancers()
        task.put(VirtualIp(virtual, () if case == "last backend" else (new,)))
        retire(task, virtual, other)
        if case != "orderly":
            sweep(task)
        client.sendall(b"kept")
        assert accepted.recv(100) == b"kept"
        retire(task, virtual, old, is_abrupt=case != "orderly")
        if case == "orderly":
            sweep(task)
        client.sendall(b"lost")
        with pytest.raises(ConnectionResetError):
            client.recv(100)


def test_retirement_spares_the_next_holder_of_the_address(task, server):
    task.put(VirtualIp(WEB, TASKS[:1]))
    task.put(VirtualIp(WEB, ()))
    retire(task, WEB, TASKS[0], is_abrupt=False)
    task.put(VirtualIp(WEB, TASKS[:1]))
    with task.connected() as client, server.accept()[0] as accepted:
        accepted.settimeout(TIMEOUT_S)
        task.put(VirtualIp(WEB, ()))
        sweep(task)
        client.sendall(b"kept")
        assert accepted.recv(100) == b"kept"


def test_idle_connection_is_tracked_for_weeks_even_when_half_closed(
    task: Task, server: socket.socket
) -> None:
    """Checks the conntrack timeout, because a test cannot wait that long."""
    task.put(VirtualIp(WEB, TASKS[:1]))

    def left_s() -> int:
        tracked = task.inside(Path("/proc/thread-self/net/nf_conntrack").read_text)
        (row,) = (line.split() for line in tracked.splitlines() if f"dst={WEB}" in line)
        return int(row[4])

    def is_kept() -> bool:
        """Report whether the timeout exceeds two weeks, as it does once the last packet is acknowledged."""
        return left_s() > 14 * 86400

    with task.connected() as client:
        accepted, _ = server.accept()
        with accepted:
            eventually(is_kept)
            client.shutdown(socket.SHUT_WR)
            assert accepted.recv(10) == b""
            eventually(is_kept)
            accepted.sendall(b"still here")
            assert client.recv(100) == b"still here"


@pytest.mark.parametrize("port", [80, 53], ids=["tcp", "udp"])
def test_task_reaches_itself_through_its_virtual_ip(task: Task, port: int) -> None:
    """The task is its service's only backend, and connects from its own address on the network."""
    own = "10.0.2.3"
    task.inside(
        lambda: subprocess.run(["ip", "link", "add", "eth0", "type", "veth", "peer", "eth9"], check=True)
    )
    netlink = task.namespaces.netlink("t-1")
    eth0, eth9 = (rt.list_links(netlink)[name].index for name in ("eth0", "eth9"))
    netlink.execute(rt.new_address(eth0, f"{own}/24"), rt.set_up(eth0), rt.set_up(eth9))
    task.put(VirtualIp("10.0.2.2", (own,)))
    if port == 53:
        with task.inside(lambda: bound(own)) as server, task.inside(lambda: bound("0.0.0.0", 5353)) as client:
            client.sendto(b"myself?", ("10.0.2.2", port))
            query, source = server.recvfrom(100)
            assert source[0] == own
            server.sendto(query, source)
            assert client.recvfrom(100) == (b"myself?", ("10.0.2.2", port))
        return
    with task.inside(lambda: socket.create_server((own, port))) as server:
        for _ in range(5):
            with task.connected("10.0.2.2") as client, server.accept()[0] as accepted:
                client.sendall(b"myself")
                assert accepted.recv(100) == b"myself"


def test_service_without_backends_refuses_connections(task: Task) -> None:
    task.put(VirtualIp(DB, ()))
    with pytest.raises(OSError, match=r"refused|unreachable|No route|timed out"):
        task.connected(DB)


@pytest.mark.parametrize("virtuals", [(), (VirtualIp(WEB, TASKS),)], ids=["program", "translation"])
def test_resolver_and_task_can_both_use_port_53(task: Task, virtuals: tuple[VirtualIp, ...]) -> None:
    task.put()
    task.put(*virtuals)
    with (
        task.inside(lambda: bound("0.0.0.0", 53)),
        task.inside(lambda: bound(RESOLVER_ADDRESS, RESOLVER_PORT)) as resolver,
        task.inside(lambda: bound("127.0.0.1", 0)) as client,
    ):
        client.sendto(b"web?", (RESOLVER_ADDRESS, 53))
        query, source = resolver.recvfrom(100)
        resolver.sendto(query, source)
        assert client.recvfrom(100) == (b"web?", (RESOLVER_ADDRESS, 53))


def test_dns_query_is_not_refused_while_the_worker_restarts(tmp_path: Path) -> None:
    """The C library gives up immediately on a refusal, but retries after a timeout."""
    task = Task(tmp_path, NftablesNat)
    task.put()
    with task.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as client:
        client.settimeout(0.2)
        for address, refused in ((RESOLVER_ADDRESS, TimeoutError), ("127.0.0.12", ConnectionRefusedError)):
            client.connect((address, 53))
            client.send(b"web?")
            with pytest.raises(refused):
                client.recv(10)
    task.close()


def test_restarted_worker_reads_installed_balancers(task: Task) -> None:
    """NAT rules are reinstalled once, because the previous process may have been killed mid-update."""
    assert task.new_balancers().read(["t-1"]) == {}
    task.put()
    assert task.new_balancers().read(["t-1"]) == {"t-1": balancer(())}
    virtuals = VirtualIp(WEB, TASKS), VirtualIp(DB, ())
    task.put(*virtuals)
    task.balancers = task.new_balancers()
    assert task.balancers.read(["t-1"]) == {}
    task.put(*virtuals)
    assert task.balancers.read(["t-1"]) == {"t-1": balancer(virtuals)}


def test_mesh_port_forwards_to_backend_with_source_nat(task: Task, tmp_path: Path) -> None:
    """Three namespaces: an external client, the mesh, and a backend with a route only to the mesh."""
    ends = {"out": ("10.9.0.1", "10.9.0.2"), "srv": ("10.8.0.1", "10.8.0.2")}
    mesh = task.namespaces.netlink("t-1")
    for number, (name, (near, far)) in enumerate(ends.items()):
        task.namespaces.create(name)
        netlink, descriptor = task.namespaces.netlink(name), task.namespaces.open(name)
        mesh.execute(
            rt.new_veth(f"p{number}", "eth0", bridge=0, mtu=1500, mac=mac_of(far), namespace=descriptor)
        )
        os.close(descriptor)
        for link, socket_, address in ((f"p{number}", mesh, near), ("eth0", netlink, far)):
            index = rt.list_links(socket_)[link].index
            socket_.execute(rt.new_address(index, f"{address}/24"), rt.set_up(index))
    task.balancers.put("t-1", balancer((), [MeshPort("tcp", 8080, 80, ("10.8.0.2",))]))
    try:
        with task.namespaces.entered("srv"):
            server = socket.create_server(("10.8.0.2", 80))
        with server, task.namespaces.entered("out"), socket.create_connection(("10.9.0.1", 8080), 5):
            accepted, client = server.accept()
            accepted.close()
        assert client[0] == "10.8.0.1", "replies return through the mesh"
    finally:
        for name in ends:
            task.namespaces.remove(name)
