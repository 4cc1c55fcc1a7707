"""Who pays for the cleanup after a backend's removal, and what a late or failed cleanup does."""

import errno
import socket
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import pytest
from tests.kernel.test_datapath_balancers import (
    DB,
    TASKS,
    WEB,
    balancer,
    bound,
    nftables_only,
    retire,
    server,
    sweep,
    task,
    to_ipv6,
    udp_reaches,
    version,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import RetiredBackend, VirtualIp
from swarmnet.core.network.datapath.desired import ForeignNamespace
from swarmnet.core.network.nat import usage
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink.netlink import Netlink, family_of
from swarmnet.worker.network.netlink.scanner import Scanner, Urgency

__all__ = ["server", "task", "version"]


@pytest.fixture
def walks(monkeypatch):
    """A list that grows with each walk of the host's table."""
    found, stream = [], Netlink.stream
    monkeypatch.setattr(Netlink, "stream", lambda *arguments: found.append(1) or stream(*arguments))
    return found


@contextmanager
def scanner_held(task):
    """Keep the scanner busy, as the walks for other sandboxes do."""
    is_running, release = Event(), Event()
    task.scanner.submit(Urgency.LOOKUP, lambda: (is_running.set(), release.wait(TIMEOUT_S)))
    assert is_running.wait(TIMEOUT_S)
    try:
        yield
    finally:
        release.set()
    task.settle()


def restart(task):
    """Replace the worker, which is killed before it has run its waiting jobs."""
    task.scanner.close()
    task.scanner = Scanner()
    task.balancers = task.new_balancers()


def addresses(version):
    return [(each, to_ipv6(each))[version == 6] for each in (WEB, DB, *TASKS)]


def client_socket(task, version):
    return task.inside(lambda: bound("::" if version == 6 else "0.0.0.0", 0))


def test_only_a_backends_own_clients_pay_for_its_removal(task, version, walks):
    web, db, first, second, store = addresses(version)
    used = VirtualIp(db, (store,))
    task.put(VirtualIp(web, (first,)), used)
    with task.inside(lambda: socket.create_server((store, 80), family=family_of(store))):
        task.connected(db).close()
    for _ in range(2 * usage.MAX_FLOWS):
        with client_socket(task, version) as client:
            client.sendto(b"metric", (db, 8125))
    walks.clear()
    for targets in ((first, second), (second,), (), (first,)):
        task.put(VirtualIp(web, targets), used)
        sweep(task)
    retire(task, web, second)
    assert walks == []
    task.put(VirtualIp(web, (first,)), VirtualIp(db, (second,)))
    sweep(task)
    assert walks
    tracked = task.inside(Path("/proc/thread-self/net/nf_conntrack").read_text)
    assert not [each for each in tracked.splitlines() if " tcp " in each]


@nftables_only
def test_lasting_udp_flow_moves_without_a_walk_also_after_a_restart(task, version, walks):
    web, _, *backends = addresses(version)
    with ExitStack() as stack:
        client = stack.enter_context(client_socket(task, version))
        for backend in backends:
            if backend == backends[-1]:
                restart(task)
            task.put(VirtualIp(web, (backend,)))
            assert udp_reaches(client, web, stack.enter_context(task.inside(lambda at=backend: bound(at))))
    assert walks == []


def crowd(task, web, version):
    for _ in range(2 * usage.MAX_FLOWS):
        with client_socket(task, version) as other:
            other.sendto(b"metric", (web, 8125))


@pytest.mark.parametrize("history", ["many flows", "killed", "failed once"])
def test_udp_flow_moves_whatever_the_record_lacks(task, version, history, monkeypatch):
    web, _, first, second, _ = addresses(version)
    with (
        task.inside(lambda: bound(first)) as one,
        task.inside(lambda: bound(second)) as two,
        client_socket(task, version) as client,
    ):
        task.put(VirtualIp(web, (first,)))
        if history == "many flows":
            crowd(task, web, version)
        assert udp_reaches(client, web, one)
        if history == "killed":
            task.scanner.close()
            task.balancers.put("t-1", balancer([VirtualIp(web, (second,))]))
            restart(task)
        with monkeypatch.context() as failing:
            if history == "failed once":
                failing.setattr(conntrack, "delete_udp", refuse)
            task.put(VirtualIp(web, (second,)))
        if history == "failed once":
            assert udp_reaches(client, web, one)
            sweep(task)
        assert udp_reaches(client, web, two)


def refuse(*_, **__):
    raise OSError(errno.ENOBUFS, "no buffer space")


@nftables_only
@pytest.mark.parametrize("loss", ["upgrade", "flushed rules", "overflow"])
def test_flows_that_the_sets_missed_still_end_and_the_sets_recover(task, server, walks, loss):
    task.put(VirtualIp(WEB, TASKS[:1]))
    table = f"inet {usage.TABLE}"
    routes = ", ".join(f"6 . 10.9.{n >> 8}.{n & 255} . 10.8.0.1" for n in range(65535))
    damage = {
        "upgrade": f"delete table {table}",
        "flushed rules": f"flush table {table}",
        "overflow": f"add element {table} routes4 {{ {routes} }}",
    }
    task.inside(lambda: libnftables.run(damage[loss]))
    with (
        task.inside(lambda: bound(TASKS[0])) as one,
        task.inside(lambda: bound(TASKS[1])) as two,
        client_socket(task, 4) as client,
        task.connected() as connection,
        server.accept()[0],
    ):
        assert udp_reaches(client, WEB, one)
        if loss == "upgrade":
            restart(task)
        task.tables.repair()
        task.put(VirtualIp(WEB, TASKS[1:2]))
        assert udp_reaches(client, WEB, two)
        retire(task, WEB, TASKS[0])
        connection.sendall(b"lost")
        with pytest.raises(ConnectionResetError):
            connection.recv(100)
    walks.clear()
    for targets in (TASKS[2:], ()):
        task.put(VirtualIp(WEB, TASKS[1:2]), VirtualIp(DB, targets))
    assert walks == []


def test_flow_from_before_its_service_existed_is_translated(task):
    task.put(VirtualIp(DB, TASKS[:1]))
    with task.inside(lambda: bound(TASKS[1])) as backend, client_socket(task, 4) as client:
        assert not udp_reaches(client, WEB, backend)
        task.put(VirtualIp(DB, TASKS[:1]), VirtualIp(WEB, TASKS[1:2]))
        assert udp_reaches(client, WEB, backend)


@pytest.mark.parametrize("moment", ["before the walk", "during the walk"])
def test_late_deletion_spares_the_next_holder_of_the_address(task, server, monkeypatch, moment):
    task.put(VirtualIp(WEB, TASKS[:1]))
    gone = RetiredBackend("net", frozenset(TASKS[:1]), frozenset({WEB}), is_published=False, is_abrupt=True)
    entries, opened = conntrack.tcp_entries, []
    with ExitStack() as stack:

        def connect():
            return stack.enter_context(task.connected()), stack.enter_context(server.accept()[0])

        def reassign():
            task.balancers.put("t-1", balancer([VirtualIp(WEB, TASKS[:1])]))
            opened.append(connect())
            if moment == "during the walk":  # the next holder is draining already
                task.balancers.put("t-1", balancer([VirtualIp(WEB, ())]))

        connect()
        with scanner_held(task):
            task.balancers.put("t-1", balancer([VirtualIp(WEB, ())]))
            task.balancers.reset_connections("t-1", [gone])
            if moment == "before the walk":
                reassign()
            else:
                monkeypatch.setattr(conntrack, "tcp_entries", lambda of: reassign() or entries(of))
        ((client, accepted),) = opened
        accepted.settimeout(TIMEOUT_S)
        client.sendall(b"kept")
        assert accepted.recv(100) == b"kept"


def test_withdrawal_does_not_wait_for_the_scanner(task, server):
    task.put(VirtualIp(WEB, TASKS[:1]))
    crowd(task, WEB, 4)
    with scanner_held(task):
        task.balancers.put("t-1", balancer([VirtualIp(WEB, TASKS[1:2])]))
        with task.connected(), server.accept()[0] as accepted:
            assert accepted.getsockname()[0] == TASKS[1]


def look_up(task, address):
    """Exchange a message with the resolver by UDP and by TCP, and return the sandbox's conntrack entries."""
    at = RESOLVER_ADDRESS, RESOLVER_PORT
    with task.inside(lambda: bound(*at)) as resolver, client_socket(task, 4) as client:
        client.sendto(b"web?", (address, 53))
        resolver.sendto(*resolver.recvfrom(100))
        assert client.recvfrom(100) == (b"web?", (address, 53))
    with (
        task.inside(lambda: socket.create_server(at)) as listener,
        task.inside(lambda: socket.create_connection((address, 53), TIMEOUT_S)) as client,
        listener.accept()[0] as accepted,
    ):
        accepted.sendall(b"answer")
        assert client.recv(100) == b"answer"
    return task.inside(Path("/proc/thread-self/net/nf_conntrack").read_text)


def test_lookups_leave_no_conntrack_entry(task):
    task.put(VirtualIp(WEB, TASKS))
    assert look_up(task, RESOLVER_ADDRESS) == ""


@nftables_only
@pytest.mark.parametrize("address", [RESOLVER_ADDRESS, "127.11.0.1"])
def test_lookups_of_an_attached_container_leave_no_conntrack_entry(task, address):
    task.namespaces.foreign = {"t-1": ForeignNamespace(str(task.namespaces.path("t-1")))}
    task.put(VirtualIp(WEB, TASKS))
    assert look_up(task, address) == ""


@nftables_only
def test_lookup_that_needs_nat_is_tracked_only_briefly(task):
    task.put(VirtualIp(WEB, TASKS))
    with task.inside(lambda: bound(TASKS[0], 0)) as client:
        client.sendto(b"web?", (RESOLVER_ADDRESS, 53))
    tracked = task.inside(Path("/proc/thread-self/net/nf_conntrack").read_text)
    assert all(int(each.split()[4]) <= 5 for each in tracked.splitlines())
