"""Pings, lookups and web requests from the containers' network namespaces. No probe is ever sent again."""

import asyncio
import random
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import count, cycle
from typing import Any, Final, TypeVar

import dns.message
from tests.explore.driver.prober import SECRET, inside
from tests.faults.store.judge import Answer, Probe, Situation

T = TypeVar("T")

_TICK_S: Final = 0.1
_PER_TICK: Final = {"ping": 4, "lookup": 2}
_LOST_S: Final = 30.0
"""The wait for an answer that must come. It is long, so that a slow machine delays answers but loses none."""
_DOUBTFUL_S: Final = 3.0
"""The wait for an answer that need not come, or not yet."""
_AT_ONCE: Final = 16
_NUMBERS: Final = count()
_SOCKETS: Final = {
    "ping": (socket.SOCK_RAW, socket.IPPROTO_ICMP, 0),
    "fetch": (socket.SOCK_STREAM, 0, 80),
    "lookup": (socket.SOCK_DGRAM, 0, 53),
}


class Probes:
    """A thread that probes without pause, and judges each answer by the situation in which it asked."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.mistakes: list[str] = []
        self._loop = asyncio.new_event_loop()
        self._in_flight: set[asyncio.Task[None]] = set()
        self._sender: asyncio.Task[None] | None = None
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def expect(self, situation: Situation) -> None:
        """Probe for this situation from now on. Return once all earlier probes are judged.

        So a fault that follows cannot hit a probe that was sent without its excuse.
        """
        self.run(self._switch(situation))

    def once(self, situation: Situation, probes: Iterable[Probe]) -> list[Answer]:
        """Send each probe once, and return the answers."""
        turns = asyncio.Semaphore(_AT_ONCE)

        async def ask(probe: Probe) -> Answer:
            async with turns:
                self.counts["probes in checks"] += 1
                return await _ask(situation, probe, _DOUBTFUL_S)

        async def ask_all() -> list[Answer]:
            return await asyncio.gather(*map(ask, probes))

        return self.run(ask_all())

    async def _switch(self, situation: Situation) -> None:
        if self._sender is not None:
            self._sender.cancel()
            with suppress(asyncio.CancelledError):
                await self._sender
        earlier = list(self._in_flight)
        self._sender = asyncio.create_task(self._send(situation))
        await asyncio.gather(*earlier)

    async def _send(self, situation: Situation) -> None:
        probes = list(situation.continuous())
        random.shuffle(probes)
        turns = {kind: cycle([each for each in probes if each.kind == kind]) for kind in _PER_TICK}
        while True:
            for kind, number in _PER_TICK.items():
                for _, probe in zip(range(number), turns[kind], strict=False):
                    task = asyncio.create_task(self._judge(situation, probe))
                    self._in_flight.add(task)
                    task.add_done_callback(self._in_flight.discard)
            await asyncio.sleep(_TICK_S)

    async def _judge(self, situation: Situation, probe: Probe) -> None:
        excuse, sent = situation.excuse(probe), time.time()
        try:
            answer = await _ask(situation, probe, _DOUBTFUL_S if excuse else _LOST_S)
            mistake = situation.mistake(probe, answer)
        except Exception as error:  # nobody awaits this task
            answer, mistake = None, f"{probe}: {error!r}"
        self.counts["probes"] += 1
        if mistake:
            self.mistakes.append(f"{clock(sent)} {mistake}")
        elif answer is None:
            self.counts[f"probes unanswered with the excuse `{excuse}`"] += 1


def clock(seconds: float) -> str:
    """Format a time as the daemons' logs do."""
    return f"{time.strftime('%T', time.gmtime(seconds))}.{int(seconds % 1 * 1000):03}"


def serve_no_names(address: str) -> None:
    """Run the hosts' name server, which denies every name at once."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))

    def serve() -> None:
        while True:
            query, client = server.recvfrom(4096)
            with suppress(OSError):
                server.sendto(query[:2] + b"\x81\x83" + query[4:], client)

    threading.Thread(target=serve, daemon=True).start()


async def _ask(situation: Situation, probe: Probe, within_s: float) -> Answer:
    kind, protocol, port = _SOCKETS[probe.kind]
    address = "127.0.0.11" if probe.kind == "lookup" else situation.endpoints[probe.target].address
    request, read = _exchange(probe)
    loop = asyncio.get_running_loop()
    with suppress(OSError):  # which includes the timeout
        with inside(f"/proc/{probe.source.pid}/ns/net"):
            sock = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK, protocol)
        with sock:
            # A closing connection would keep the namespace, and so its lease, after the container's end.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            async with asyncio.timeout(within_s):
                with suppress(BlockingIOError):  # sending waits for the connection
                    sock.connect((address, port))
                await loop.sock_sendall(sock, request)
                received = b""
                while data := await loop.sock_recv(sock, 4096):
                    received = received + data if kind == socket.SOCK_STREAM else data
                    if (answer := read(received)) is not None:
                        return answer
    return None


def _exchange(probe: Probe) -> tuple[bytes, Callable[[bytes], Answer]]:
    """Return the probe's request, and a function that finds the answer to it in what has arrived."""
    number = next(_NUMBERS)
    if probe.kind == "lookup":
        id_ = struct.pack("!H", number % 65536)
        return id_ + _query(probe.target), lambda data: _addresses(data[2:]) if data[:2] == id_ else None
    if probe.kind == "fetch":
        return b"GET /hostname HTTP/1.0\r\nUser-Agent: %s\r\n\r\n" % SECRET, _body
    payload = (struct.pack("!I", number) + SECRET).ljust(32)
    checksum = -(0x0800 + int.from_bytes(payload)) % 0xFFFF
    request = struct.pack("!HH", 0x0800, checksum) + payload
    return request, lambda data: frozenset() if data[20] == 0 and data[24:] == payload else None


@lru_cache
def _query(name: str) -> bytes:
    return dns.message.make_query(name, "A").to_wire()[2:]


@lru_cache(maxsize=4096)
def _addresses(response: bytes) -> frozenset[str]:
    message = dns.message.from_wire(bytes(2) + response)
    return frozenset(each.to_text() for records in message.answer for each in records)


def _body(response: bytes) -> Answer:
    body = response.partition(b"\r\n\r\n")[2]
    return frozenset({body.decode().strip()}) if body.endswith(b"\n") else None
