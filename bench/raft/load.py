"""The cluster interface of bench/raft, and the load generator that all clusters share."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final, Protocol

import grpc
import grpc.aio

VALUE_BYTES: Final = 256
MEMBERS: Final = 3
ATTEMPT_EVERY_S: Final = 0.02
ATTEMPT_TIMEOUT_S: Final = 0.5
WRITABLE_WITHIN_S: Final = 60.0

_TRANSIENT: Final = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
}
"""The status codes that a call may fail with while there is no leader."""


class Client(Protocol):
    """One connection to one member, over mutual TLS."""

    async def write(self, key: int, value: str, timeout_s: float | None = None) -> None:
        """Write a value, and return when it is committed."""

    async def read(self, key: int) -> str:
        """Read a value linearizably."""

    async def close(self) -> None: ...


class Cluster(Protocol):
    """Members on loopback, each a process with its own directory."""

    name: str
    keys: int

    async def start(self) -> None:
        """Start the members, and return when there is a leader and every key has a value."""

    async def leader(self) -> int: ...

    def pid(self, member: int) -> int: ...

    def client(self, member: int) -> Client:
        """Return the client that is recommended for high throughput."""

    def unary_client(self, member: int) -> Client:
        """Return a client that makes one RPC per call and raises gRPC's own errors."""

    async def kill(self, member: int) -> None:
        """Kill a member with SIGKILL."""

    async def restart(self, member: int) -> None:
        """Restart a member, and return when all three are in the cluster and responding."""

    async def stop(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Load:
    """The result of a load run: calls per second, and the median and 99th percentile latency."""

    per_s: float
    p50_ms: float
    p99_ms: float


async def load(
    call: Callable[[int, str], Awaitable[object]], tasks: int, seconds: float, warm_up_s: float
) -> Load:
    """Run `call(key, value)` in a loop in `tasks` concurrent tasks, each with its own key and changing
    values.

    The warm-up does not count. If no call ends within `seconds`, the next one is the only sample.
    """
    values = [f"{random.getrandbits(4 * VALUE_BYTES):0{VALUE_BYTES}x}" for _ in range(tasks + 1)]
    taken: list[float] = []
    begin = time.perf_counter() + warm_up_s
    end = begin + seconds

    async def repeat(key: int) -> None:
        turn = key
        while (started := time.perf_counter()) < end or not taken:
            turn += 1
            await call(key, values[turn % len(values)])
            ended = time.perf_counter()
            if begin <= ended and (ended < end or not taken):
                taken.append(ended - started)

    async with asyncio.TaskGroup() as group:
        for key in range(tasks):
            group.create_task(repeat(key))
    taken.sort()
    p50, p99 = (taken[len(taken) * percent // 100] * 1e3 for percent in (50, 99))
    return Load(len(taken) / seconds, p50, p99)


async def idle_cpu(pids: Iterable[int], seconds: float) -> dict[int, float]:
    """Wait, and return the milliseconds of CPU time per second that each process used meanwhile."""
    began, before = time.monotonic(), {pid: _cpu_s(pid) for pid in pids}
    await asyncio.sleep(seconds)
    return {pid: 1e3 * (_cpu_s(pid) - used) / (time.monotonic() - began) for pid, used in before.items()}


def _cpu_s(pid: int) -> float:
    """Read a process's CPU clock, as from clock_getcpuclockid(3). /proc counts only in units of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)


async def failover(cluster: Cluster) -> float:
    """Kill the leader, and return the seconds until a survivor accepts a write. Restart it afterwards."""
    leader = await cluster.leader()
    survivors = [cluster.unary_client(member) for member in range(MEMBERS) if member != leader]
    for client in survivors:
        await client.write(0, "before")
    await asyncio.sleep(random.uniform(0, 0.2))  # not in step with any heartbeat
    killed = time.monotonic()
    await cluster.kill(leader)
    accepted = await _first_accepted_write(survivors, cluster.keys)
    for client in survivors:
        await client.close()
    await cluster.restart(leader)
    return accepted - killed


async def _first_accepted_write(clients: Sequence[Client], keys: int) -> float:
    """Return the monotonic time of the first accepted write.

    The clients take turns. An attempt starts every 20 ms and times out after 0.5 s.
    """
    accepted: asyncio.Future[float] = asyncio.get_running_loop().create_future()

    async def attempt(number: int) -> None:
        try:
            await clients[number % len(clients)].write(number % keys, f"{number}", ATTEMPT_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() not in _TRANSIENT:
                raise
            return
        if not accepted.done():
            accepted.set_result(time.monotonic())

    async with asyncio.timeout(WRITABLE_WITHIN_S), asyncio.TaskGroup() as group:
        for number in count():
            group.create_task(attempt(number))
            if (await asyncio.wait((accepted,), timeout=ATTEMPT_EVERY_S))[0]:
                break
    return accepted.result()
