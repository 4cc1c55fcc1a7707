"""Browsers on the machine reach a server in a lab with a kernel of its own, over one console."""

from __future__ import annotations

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
from tests.timeouts import TIMEOUT_S

from swarmnet.cli.lab.port_forwarding import Machine, _Connections, publish
from swarmnet.core.errors import FailedPrecondition


@pytest.fixture
def console() -> Iterator[Path]:
    """The lab's end of a console whose other end the machine has. With it all threads end."""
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
        with suppress(RuntimeError):  # one that is only starting
            left.pop().join()
    for descriptor in (theirs, ended, near.detach(), far.detach()):
        os.close(descriptor)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[int]:
    (tmp_path / "small").write_text("here")
    (tmp_path / "large").write_bytes(bytes(range(256)) * 1200)
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    ) as made:
        Thread(target=made.serve_forever, args=(0.01,), daemon=True).start()
        yield made.server_port
        made.shutdown()


def get(port: int, name: str) -> bytes:
    with urlopen(f"http://127.0.0.1:{port}/{name}", timeout=TIMEOUT_S) as answer:
        content: bytes = answer.read()
    return content


def test_a_browser_gets_whole_answers_also_at_the_same_time(console: Path, server: int) -> None:
    port = publish(server, 0, console)
    assert port != server
    waiting = socket.create_connection(("127.0.0.1", port))  # asks for nothing, and holds up nobody
    large: list[bytes] = []
    loads = [Thread(target=lambda: large.append(get(port, "large"))) for _ in range(3)]
    for thread in loads:
        thread.start()
    assert get(port, "small") == b"here"
    for thread in loads:
        thread.join()
    assert large == [bytes(range(256)) * 1200] * 3
    waiting.close()


def test_a_server_that_is_not_there_ends_each_connection_and_no_more(console: Path) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        port = publish(nobody.getsockname()[1], 0, console)
        for _ in range(2):
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as browser:
                assert browser.recv(1) == b""


def test_a_connection_is_closed_that_ends_after_the_other_side() -> None:
    def gone(_line: bytes) -> None:
        raise BrokenPipeError

    connections = _Connections(gone)
    ours, browser = socket.socketpair()
    browser.close()
    connections._sockets[1] = ours
    connections._carry(1, ours)
    assert ours.fileno() == -1


def test_a_port_that_is_taken_is_refused_and_whoever_comes_later_takes_over(
    console: Path, server: int
) -> None:
    with pytest.raises(FailedPrecondition, match="Address already in use") as refused:
        publish(server, server, console)
    assert "--port 0" in refused.value.hint
    with open(console, "r+b", buffering=0) as ended:  # a dashboard that was killed
        ended.write(b"listen 0 word\n17 c3R")
        said, first, word = ended.readline().split()
    assert (said, word) == (b"at", b"word")
    later = publish(server, int(first), console)
    assert (later, get(later, "small")) == (int(first), b"here")


def test_the_lab_may_answer_before_the_machine_has_told_it_to_the_end() -> None:
    class Console:
        def sendall(self, line: bytes) -> None:
            if line.startswith(b"new "):
                machine._connections.take(int(line.split()[1]), b"")

    machine = Machine(Console())
    machine._listen(0, "word")
    try:
        with socket.create_connection(machine._listener.getsockname(), TIMEOUT_S) as browser:
            assert browser.recv(1) == b""
    finally:
        machine._stop()


def test_the_other_side_hears_of_a_connection_that_takes_no_more() -> None:
    said: SimpleQueue[bytes] = SimpleQueue()
    connections = _Connections(said.put)
    ours, browser = socket.socketpair()
    with browser:
        browser.shutdown(socket.SHUT_RD)
        connections.add(1, ours)
        connections.take(1, b"more")
        assert said.get(timeout=TIMEOUT_S) == b"1\n"
