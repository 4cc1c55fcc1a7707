"""DNS sockets survive a worker restart in systemd's file descriptor store."""

import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from swarmnet.host.daemon import systemd as supervisor
from swarmnet.worker.network.dns.early_answers import Sockets
from swarmnet.worker.network.dns.query_sockets import QuerySockets


class Systemd:
    """A fake file descriptor store."""

    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind(str(path))
        self.held: dict[str, list[int]] = {}

    def listen(self) -> None:
        """Process all pending notifications."""
        while True:
            try:
                message, descriptors, *_ = socket.recv_fds(self._socket, 4096, 8)
            except BlockingIOError:
                return
            lines = dict(line.split("=") for line in message.decode().splitlines())
            if "FDSTORE" in lines:
                self.held[lines["FDNAME"]] = descriptors
            elif "FDSTOREREMOVE" in lines:
                for descriptor in self.held.pop(lines["FDNAME"]):
                    os.close(descriptor)

    def start(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Pass the stored descriptors on, as systemd does for a new process."""
        self.listen()
        names = [name for name, descriptors in self.held.items() for _ in descriptors]
        numbers = [os.dup(each) for descriptors in self.held.values() for each in descriptors]
        # Far above the rest: a thread that waits in accept() has reserved a number that is not listed.
        first = 100 + max(int(each) for each in os.listdir("/proc/self/fd"))
        for at, number in enumerate(numbers, first):
            os.dup2(number, at)
            os.close(number)
        environment = {
            "LISTEN_PID": str(os.getpid()),
            "LISTEN_FDS": str(len(numbers)),
            "LISTEN_FDNAMES": ":".join(names),
        }
        inherited = supervisor.inherited_descriptors
        monkeypatch.setattr(supervisor, "inherited_descriptors", lambda _: inherited(environment, first))

    def close(self) -> None:
        for descriptors in self.held.values():
            for descriptor in descriptors:
                os.close(descriptor)
        self._socket.close()


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Systemd]:
    systemd = Systemd(tmp_path / "notify")
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    yield systemd
    systemd.close()


def listen() -> Sockets:
    udp, tcp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), socket.socket()
    for sock in (udp, tcp):
        sock.bind(("127.0.0.1", 0))
    tcp.listen()
    return udp, tcp


async def inside(task_id: str, work: Callable[[], Sockets]) -> Sockets:
    del task_id
    return work()


async def gone(task_id: str, work: Callable[[], Sockets]) -> Sockets:
    del work
    raise FileNotFoundError(task_id)


async def test_next_worker_reads_queries_sent_during_the_restart(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = QuerySockets(inside)
    udp, tcp = await first.sockets("t1", listen)
    address = udp.getsockname()
    udp.close()
    tcp.close()
    systemd.listen()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.sendto(b"who?", address)
    systemd.start(monkeypatch)
    udp, tcp = await QuerySockets(gone).sockets("t1", listen)
    assert udp.recv(9) == b"who?"
    assert (udp.gettimeout(), udp.get_inheritable()) == (0, False)
    assert tcp.type == socket.SOCK_STREAM
    udp.close()
    tcp.close()


async def test_sockets_of_removed_sandboxes_are_released(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This applies to sockets that this worker opened and to inherited ones."""
    first = QuerySockets(inside)
    for task_id in ("t1", "t2", "t3"):
        for sock in await first.sockets(task_id, listen):
            sock.close()
    first.keep_only({"t2", "t3"})
    systemd.start(monkeypatch)
    assert set(systemd.held) == {"names-t2", "names-t3"}
    second = QuerySockets(gone)
    second.keep_only({"t3"})
    systemd.listen()
    assert set(systemd.held) == {"names-t3"}
    second.keep_only(())


async def test_incomplete_socket_pair_is_replaced(systemd: Systemd, monkeypatch: pytest.MonkeyPatch) -> None:
    for sock in await QuerySockets(inside).sockets("t1", listen):
        sock.close()
    systemd.listen()
    os.close(systemd.held["names-t1"].pop())
    systemd.start(monkeypatch)
    udp, tcp = await QuerySockets(inside).sockets("t1", listen)
    assert udp.getsockname() != tcp.getsockname()
    udp.close()
    tcp.close()


def test_descriptors_for_another_pid_are_ignored() -> None:
    """This happens when systemd starts a shell that starts the worker."""
    environment = {"LISTEN_PID": "1", "LISTEN_FDS": "1", "LISTEN_FDNAMES": "x"}
    assert supervisor.inherited_descriptors(environment) == {}
    assert environment == {}
