"""Tests of port forwarding into a user-mode-linux lab over a console."""

import os
import select
import socket
import threading
import tty
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from urllib.request import urlopen

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.port_forwarding import Machine, _Connections, publish
from swarmnet.core.errors import FailedPrecondition


@pytest.fixture
def console() -> Iterator[Path]:
    """Yield the lab's end of a console served by a Machine, and join all threads afterwards."""
    before = set(threading.enumerate())
    ours, theirs = os.openpty()
    tty.setraw(theirs)
    near, far = socket.socketpair()

    ended, end = os.pipe()

    def copy(source: int, target: int) -> None:
        with suppress(OSError):
            while ended not in select.select([source, ended], (), ())[0] and (data := os.read(source, 4096)):
                while data:
                    data = data[os.write(target, data) :]

    copies = [Thread(target=copy, args=ends) for ends in ((ours, far.fileno()), (far.fileno(), ours))]
    for thread in (Thread(target=Machine(near).run), *copies):
        thread.start()
    yield Path(os.ttyname(theirs))
    os.close(end)
    far.shutdown(socket.SHUT_RDWR)
    for thread in copies:
        thread.join()
    os.close(ours)
    while left := set(threading.enumerate()) - before:
        with suppress(RuntimeError):  # a thread that has not started yet
            left.pop().join()
    for descriptor in (theirs, ended, near.detach(), far.detach()):
        os.close(descriptor)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[int]:
    (tmp_path / "small").write_text("here")
    (tmp_path / "large").write_bytes(bytes(range(256)) * 1200)
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    ) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port
        server.shutdown()


def get(port: int, name: str) -> bytes:
    with urlopen(f"http://127.0.0.1:{port}/{name}", timeout=TIMEOUT_S) as answer:
        content: bytes = answer.read()
    return content


def test_concurrent_requests_get_complete_responses(console: Path, server: int) -> None:
    port = publish(server, 0, console)
    assert port != server
    waiting = socket.create_connection(("127.0.0.1", port))  # an idle connection must not block the others
    large: list[bytes] = []
    loads = [Thread(target=lambda: large.append(get(port, "large"))) for _ in range(3)]
    for thread in loads:
        thread.start()
    assert get(port, "small") == b"here"
    for thread in loads:
        thread.join()
    assert large == [bytes(range(256)) * 1200] * 3
    waiting.close()


def test_missing_server_closes_only_that_connection(console: Path) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        port = publish(nobody.getsockname()[1], 0, console)
        for _ in range(2):
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as browser:
                assert browser.recv(1) == b""


def test_connection_is_closed_after_the_console_is_gone() -> None:
    def gone(_line: bytes) -> None:
        raise BrokenPipeError

    connections = _Connections(gone)
    ours, browser = socket.socketpair()
    browser.close()
    connections._sockets[1] = ours
    connections._forward(1, ours)
    assert ours.fileno() == -1


def test_port_in_use_is_refused_and_a_later_process_takes_over(console: Path, server: int) -> None:
    with pytest.raises(FailedPrecondition, match="Address already in use") as refused:
        publish(server, server, console)
    assert "--port 0" in refused.value.hint
    with open(console, "r+b", buffering=0) as ended:  # a dashboard that was killed
        ended.write(b"listen 0 word\n17 c3R")
        sent, first, word = ended.readline().split()
    assert (sent, word) == (b"at", b"word")
    later = publish(server, int(first), console)
    assert (later, get(later, "small")) == (int(first), b"here")


def test_lab_can_respond_before_the_announcement_returns() -> None:
    class Console:
        def sendall(self, line: bytes) -> None:
            if line.startswith(b"new "):
                machine._connections.deliver(int(line.split()[1]), b"")

    machine = Machine(Console())
    machine._listen(0, "word")
    try:
        with socket.create_connection(machine._listener.getsockname(), TIMEOUT_S) as browser:
            assert browser.recv(1) == b""
    finally:
        machine._stop()


def test_failed_write_notifies_the_other_side() -> None:
    sent: SimpleQueue[bytes] = SimpleQueue()
    connections = _Connections(sent.put)
    ours, browser = socket.socketpair()
    with browser:
        browser.shutdown(socket.SHUT_RD)
        connections.add(1, ours)
        connections.deliver(1, b"more")
        assert sent.get(timeout=TIMEOUT_S) == b"1\n"
