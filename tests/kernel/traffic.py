"""Traffic that must survive a change of its network: small and full-size datagrams, and open TCP streams."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from tests.support.timeouts import TIMEOUT_S

MARKER: Final = b"a task's payload"
FIRST_PORT: Final = 7100
_PAUSE_S: Final = 0.02
Open = Callable[[int, int], socket.socket]
"""Returns a new socket of a family and kind in some namespace."""


class Traffic(ExitStack):
    """Flows whose every message must arrive. `mtu` is the size of the full-size packets."""

    def __init__(self, mtu: int) -> None:
        super().__init__()
        self._mtu = mtu
        self._flows: list[tuple[str, socket.socket, socket.socket, bytes]] = []
        self.rounds = 0

    def add(
        self, client: Open, server: Open, address: str, *, port: int = 0, kinds: str = "small full tcp"
    ) -> None:
        """Open flows from `client` to `address`, at which `server` receives them, perhaps through NAT."""
        family, headers = (socket.AF_INET6, 48) if ":" in address else (socket.AF_INET, 28)
        for kind in kinds.split():
            number = port or FIRST_PORT + len(self._flows)
            type_ = socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM
            sender, receiver = (self.enter_context(each(family, type_)) for each in (client, server))
            for each in (sender, receiver):
                each.settimeout(TIMEOUT_S)
            receiver.bind(("", number))
            if kind == "tcp":
                receiver.listen()
                sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sender.connect((address, number))
            if kind == "tcp":
                receiver = self.enter_context(receiver.accept()[0])
                receiver.settimeout(TIMEOUT_S)
            size = {"small": 64, "full": self._mtu - headers, "tcp": 2 * self._mtu}[kind]
            self._flows.append((f"{kind} to {address}:{number}", sender, receiver, MARKER.ljust(size, b".")))

    def exchange(self) -> None:
        """Send one message on each flow, and fail unless all arrive."""
        for _, sender, _, message in self._flows:
            sender.sendall(message)
        for name, _, receiver, message in self._flows:
            received = b""
            try:
                while len(received) < len(message) and (more := receiver.recv(1 << 16)):
                    received += more
            except TimeoutError:
                pass
            assert received == message, f"round {self.rounds} lost {name}"
        self.rounds += 1

    @contextmanager
    def flowing(self) -> Iterator[None]:
        """Exchange messages throughout the block, and fail at its end if one was lost."""
        stop, errors = threading.Event(), []

        def run() -> None:
            try:
                while not stop.wait(_PAUSE_S):
                    self.exchange()
            except (AssertionError, OSError) as error:
                errors.append(error)

        (thread := threading.Thread(target=run)).start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        assert errors == []
        self.exchange()
