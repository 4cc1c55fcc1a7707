"""Virtual addresses in a task's namespace, by the translation that the kernel has, and by the older one."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import pytest
from tests.timeouts import TIMEOUT_S

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import Balancer, MeshPort, VirtualIp, balancer
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.nat import balancers
from swarmnet.worker.network.nat.balancers import Balancers
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.conntrack import delete_udp_flows
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.overlay.namespaces import Namespaces

T = TypeVar("T")
WEB, DB, TASKS = "10.0.1.2", "10.0.1.9", ("10.0.1.3", "10.0.1.4", "10.0.1.5")


class Task:
    """A namespace that has the address of every task itself, on its loopback."""

    def __init__(self, folder: Path, kinds: int) -> None:
        self.namespaces = Namespaces(folder)
        self.namespaces.create("t-1")
        netlink = self.namespaces.netlink("t-1")
        lo = rt.list_links(netlink)["lo"].index
        netlink.execute(rt.set_up(lo), *(rt.new_address(lo, f"{each}/24") for each in TASKS))
        self.kinds = kinds
        self.balancers = self.process()

    def process(self) -> Balancers:
        made = Balancers(self.namespaces)
        made._kinds = made._kinds[-self.kinds :]
        return made

    def put(self, *virtuals: VirtualIp) -> None:
        self.balancers.put("t-1", balancer(virtuals))

    def inside(self, work: Callable[[], T]) -> T:
        with self.namespaces.entered("t-1"):
            return work()

    def connected(self, address: str = WEB) -> socket.socket:
        return self.inside(lambda: socket.create_connection((address, 80), 5))


@pytest.fixture(params=[2, 1], ids=["best", "older"])
def task(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Task]:
    """Debian's user-mode-linux has the older kind alone."""
    made = Task(tmp_path, request.param)
    yield made
    made.namespaces.close()
    made.namespaces.remove("t-1")


@pytest.fixture
def server(task: Task) -> Iterator[socket.socket]:
    with task.inside(lambda: socket.create_server(("0.0.0.0", 80))) as server:
        yield server


def answered_by(task: Task, server: socket.socket) -> str:
    with task.connected():
        accepted, _ = server.accept()
        with accepted:
            return str(accepted.getsockname()[0])


def test_connections_go_to_all_of_a_services_tasks(task: Task, server: socket.socket) -> None:
    task.put(VirtualIp(WEB, TASKS), VirtualIp(DB, TASKS[:1]))
    seen = [answered_by(task, server) for _ in range(60)]
    assert set(seen) == set(TASKS)
    assert min(map(seen.count, TASKS)) >= 6, "about a third each"


def test_a_connection_outlives_the_change_that_takes_its_task_out(task: Task, server: socket.socket) -> None:
    task.put(VirtualIp(WEB, TASKS[:1]))
    with task.connected() as client:
        accepted, _ = server.accept()
        with accepted:
            task.put(VirtualIp(WEB, TASKS[1:2]))
            client.sendall(b"still here")
            assert accepted.recv(100) == b"still here"
    assert answered_by(task, server) == TASKS[1]


by_nftables = pytest.mark.parametrize("task", [2], ids=["best"], indirect=True)


@by_nftables
def test_the_chains_that_translate_stay_while_their_rules_change(task: Task) -> None:
    """Between a chain and its successor a packet now and then found no rule, and its connection failed."""

    def hooks(targets: tuple[str, ...]) -> list[str]:
        task.balancers.put("t-1", balancer([VirtualIp(WEB, targets)], [MeshPort("tcp", 8080, 80, targets)]))
        command = ["nft", "--handle", "list", "table", "inet", "swarmnet"]
        listed = task.inside(lambda: subprocess.check_output(command, text=True))
        assert {each for each in TASKS if each in listed} == set(targets)
        return [line for line in listed.splitlines() if " { # handle" in line]

    assert hooks(TASKS[:2]) == hooks(TASKS[1:]) != []


@by_nftables
def test_a_connection_that_misses_the_map_of_targets_goes_to_the_first(
    task: Task, server: socket.socket
) -> None:
    """A packet misses a map only in the instant of its replacement, so here the map is left out."""
    lines = libnftables.balancer_transaction(balancer([VirtualIp(WEB, TASKS)]), "mark-1").splitlines()
    (chooses,) = [line for line in lines if " map " in line]
    lines.remove(chooses)
    task.inside(lambda: libnftables.run("\n".join(lines)))
    assert answered_by(task, server) == TASKS[0]


@by_nftables
def test_the_mark_that_an_earlier_release_left_counts_no_more(task: Task) -> None:
    task.inside(lambda: libnftables.run("table inet swarmnet { chain mark-earlier { }; }"))
    task.put(VirtualIp(WEB, TASKS))
    assert task.balancers.read(["t-1"]) == {"t-1": balancer([VirtualIp(WEB, TASKS)])}


@by_nftables
def test_a_mark_counts_no_more_when_its_rules_were_removed(task: Task) -> None:
    task.put(VirtualIp(WEB, TASKS))
    task.inside(lambda: libnftables.run("delete table inet swarmnet"))
    assert task.balancers.read(["t-1"]) == {}


def test_a_connection_that_its_task_never_answers_goes_to_another(task: Task, server: socket.socket) -> None:
    """The task had ended before this node heard of it."""
    silence = ["iptables-legacy", "-A", "INPUT", "-d", TASKS[0], "-p", "tcp", "--dport", "80", "-j", "DROP"]
    task.inside(lambda: subprocess.run(silence, check=True))
    task.put(VirtualIp(WEB, TASKS[:1]))
    with task.inside(socket.socket) as client:
        client.setblocking(False)
        assert client.connect_ex((WEB, 80)) == errno.EINPROGRESS
        task.put(VirtualIp(WEB, TASKS[1:2]))
        server.settimeout(TIMEOUT_S)
        with server.accept()[0] as accepted:
            assert accepted.getsockname()[0] == TASKS[1]


def test_a_connection_outlives_its_service_and_is_tracked_only_for_one(
    task: Task, server: socket.socket
) -> None:
    task.put()
    assert not translated(task)
    task.put(VirtualIp(WEB, TASKS))
    with task.connected() as client:
        accepted, _ = server.accept()
        with accepted:
            task.put()
            client.sendall(b"still here")
            assert accepted.recv(100) == b"still here"
    assert translated(task)


def translated(task: Task) -> bool:
    return any(task.inside(kind.names) for kind in task.balancers._kinds)


def bound(address: str, port: int = 53) -> socket.socket:
    """UDP; in the namespace of the calling thread."""
    made = socket.socket(family_of(address), socket.SOCK_DGRAM)
    made.bind((address, port))
    made.settimeout(5)
    return made


def heard(client: socket.socket, address: str, server: socket.socket) -> bool:
    """Whether what the client sends there comes to the server; it may be told that nobody listens."""
    text = os.urandom(8)
    with suppress(OSError):
        client.sendto(text, (address, 53))
    server.settimeout(0.2)
    with suppress(TimeoutError):
        while server.recv(10) != text:
            pass  # of before
        return True
    return False


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def version(task: Task, request: pytest.FixtureRequest) -> int:
    """The older kind knows IPv4 alone."""
    if request.param == 6:
        if task.kinds == 1:
            task.kinds = 2
            task.balancers = task.process()
        netlink = task.namespaces.netlink("t-1")
        task.namespaces.enable_ipv6("t-1", ["lo"])
        lo = rt.list_links(netlink)["lo"].index
        netlink.execute(*(rt.new_address(lo, f"{six(each)}/64") for each in TASKS))
    return int(request.param)


def six(address: str) -> str:
    return f"fd00::{address.rpartition('.')[2]}"


def test_a_flow_of_udp_goes_where_new_ones_go(task: Task, version: int) -> None:
    """Its client sends from the same port all the time: before there is any task, and through each update."""
    virtual, first, second = ((each, six(each))[version == 6] for each in (WEB, *TASKS[:2]))
    with (
        task.inside(lambda: bound(first)) as one,
        task.inside(lambda: bound(second)) as two,
        task.inside(lambda: bound("::" if version == 6 else "0.0.0.0", 5353)) as client,
    ):
        for targets in ((), (first,), (second,), (), (first, second), (first,)):
            task.put(VirtualIp(virtual, targets))
            receivers = {
                each for each, server in ((first, one), (second, two)) if heard(client, virtual, server)
            }
            assert len(receivers) == bool(targets)
            assert receivers <= set(targets)
        task.put(VirtualIp(virtual, (first, second)))
        assert [heard(client, virtual, one) for _ in range(5)] == [True] * 5, "who can stay stays"


def test_a_flow_of_udp_follows_though_the_worker_was_killed_meanwhile(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the rules were changed, and before the kernel forgot."""
    wanted = balancer([VirtualIp(WEB, TASKS[1:2])])
    with (
        task.inside(lambda: bound(TASKS[0])) as one,
        task.inside(lambda: bound(TASKS[1])) as two,
        task.inside(lambda: bound("0.0.0.0", 5353)) as client,
    ):
        task.put(VirtualIp(WEB, TASKS[:1]))
        assert heard(client, WEB, one)
        with monkeypatch.context() as killed:
            killed.setattr(balancers, "delete_udp_flows", lambda *_: True)
            task.balancers.put("t-1", wanted)
        task.balancers = task.process()
        assert task.balancers.read(["t-1"]) != {"t-1": wanted}
        task.balancers.put("t-1", wanted)
        assert task.balancers.read(["t-1"]) == {"t-1": wanted}
        assert heard(client, WEB, two)


def test_what_the_host_tracks_is_listed_only_for_tasks_that_have_udp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task, listed = Task(tmp_path, 2), []

    def forget(*arguments: Any) -> bool:
        listed.append(task)
        return delete_udp_flows(*arguments)

    def updates() -> int:
        listed.clear()
        for target in TASKS[:2] * 2:
            task.put(VirtualIp(WEB, (target,)))
        return len(listed)

    monkeypatch.setattr(balancers, "delete_udp_flows", forget)
    task.put(VirtualIp(WEB, TASKS))
    with task.inside(lambda: socket.create_server(("0.0.0.0", 80))) as server:
        answered_by(task, server)
        assert updates() == 1
        with task.inside(lambda: bound("127.0.0.1", 0)) as client:
            client.sendto(b"web?", (RESOLVER_ADDRESS, 53))
            assert updates() == 0, "a question for a name"
            client.sendto(b"else", (WEB, 53))
            assert updates()
    task.namespaces.close()
    task.namespaces.remove("t-1")


def test_a_connection_may_be_silent_for_weeks_also_half_closed(task: Task, server: socket.socket) -> None:
    """What the kernel gives it, as nobody can wait for it here."""
    task.put(VirtualIp(WEB, TASKS[:1]))

    def left_s() -> int:
        tracked = task.inside(Path("/proc/thread-self/net/nf_conntrack").read_text)
        (row,) = (line.split() for line in tracked.splitlines() if f"dst={WEB}" in line)
        return int(row[4])

    def is_kept() -> bool:
        """Once the last packet was acknowledged, which takes a moment."""
        until = time.monotonic() + TIMEOUT_S
        while left_s() < 14 * 86400 and time.monotonic() < until:
            time.sleep(0.01)
        return left_s() > 14 * 86400

    with task.connected() as client:
        accepted, _ = server.accept()
        with accepted:
            assert is_kept()
            client.shutdown(socket.SHUT_WR)
            assert accepted.recv(10) == b""
            assert is_kept()
            accepted.sendall(b"still here")
            assert client.recv(100) == b"still here"


@pytest.mark.parametrize("port", [80, 53], ids=["tcp", "udp"])
def test_a_task_reaches_itself_by_its_services_name(task: Task, port: int) -> None:
    """From the address that it has on the network, as the one task of its service."""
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
            question, asker = server.recvfrom(100)
            assert asker[0] == own
            server.sendto(question, asker)
            assert client.recvfrom(100) == (b"myself?", ("10.0.2.2", port))
        return
    with task.inside(lambda: socket.create_server((own, port))) as server:
        for _ in range(5):
            with task.connected("10.0.2.2") as client, server.accept()[0] as accepted:
                client.sendall(b"myself")
                assert accepted.recv(100) == b"myself"


def test_a_service_without_tasks_refuses(task: Task) -> None:
    task.put(VirtualIp(DB, ()))
    with pytest.raises(OSError, match=r"refused|unreachable|No route|timed out"):
        task.connected(DB)


@pytest.mark.parametrize("virtuals", [(), (VirtualIp(WEB, TASKS),)], ids=["program", "translation"])
def test_the_resolver_has_its_usual_port_and_the_task_as_well(
    task: Task, virtuals: tuple[VirtualIp, ...]
) -> None:
    task.put()
    task.put(*virtuals)
    with (
        task.inside(lambda: bound("0.0.0.0", 53)),
        task.inside(lambda: bound(RESOLVER_ADDRESS, RESOLVER_PORT)) as resolver,
        task.inside(lambda: bound("127.0.0.1", 0)) as client,
    ):
        client.sendto(b"web?", (RESOLVER_ADDRESS, 53))
        question, asker = resolver.recvfrom(100)
        resolver.sendto(question, asker)
        assert client.recvfrom(100) == (b"web?", (RESOLVER_ADDRESS, 53))


def test_a_question_is_not_refused_while_the_worker_starts_again(tmp_path: Path) -> None:
    """Refused, the C library would give up at once; as it is, it asks again after some seconds."""
    task = Task(tmp_path, 2)
    task.put()
    with task.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as client:
        client.settimeout(0.2)
        for address, refused in ((RESOLVER_ADDRESS, TimeoutError), ("127.0.0.12", ConnectionRefusedError)):
            client.connect((address, 53))
            client.send(b"web?")
            with pytest.raises(refused):
                client.recv(10)
    task.namespaces.close()
    task.namespaces.remove("t-1")


def test_another_process_knows_what_is_there(task: Task) -> None:
    """Translation it puts in once more: the one before may have been killed in the middle."""
    assert task.process().read(["t-1"]) == {}
    task.put()
    assert task.process().read(["t-1"]) == {"t-1": balancer(())}
    virtuals = VirtualIp(WEB, TASKS), VirtualIp(DB, ())
    task.put(*virtuals)
    task.balancers = task.process()
    assert task.balancers.read(["t-1"]) == {"t-1": Balancer("")}
    task.put(*virtuals)
    assert task.balancers.read(["t-1"]) == {"t-1": balancer(virtuals)}
    assert balancer(virtuals) != balancer(virtuals[:1])


def test_a_published_port_leads_on_and_back(task: Task, tmp_path: Path) -> None:
    """A client outside, the mesh's namespace, and a service's task that knows only the mesh."""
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
        assert client[0] == "10.8.0.1", "the answers go back by the mesh"
    finally:
        for name in ends:
            task.namespaces.remove(name)
