"""The worker's end of `swarmnet port-forward`: a TCP connection made inside a task's network namespace."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial

from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.aio.tcp_relay import TcpRelay, reset_on_close
from swarmnet.worker.network.interface import SandboxRunner
from swarmnet.worker.network.netlink.listeners import bound_addresses


class ForwardedConnection:
    """The `Program` of an exec session that has a port instead of a command.

    It connects in `run`, so that a task with a full backlog does not hold up the node's queries.
    """

    def __init__(self, sandboxes: SandboxRunner, spec: ExecSpec) -> None:
        self._sandboxes, self._task_id, self._port = sandboxes, spec.ref, spec.port
        self._sockets = ExitStack()
        self._relay: TcpRelay | None = None

    async def run(self, say: Callable[[ExecOutput], Awaitable[None]]) -> int:
        try:
            sock = await self._connect()
            # A cancelled write would cancel the stream before it has carried the error.
            self._relay = TcpRelay(sock, lambda each: asyncio.shield(say(ExecOutput(segment=each))))
            await self._relay.run()
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else error
            raise FailedPrecondition(f"port {self._port} of task {self._task_id}: {reason}") from None
        return 0

    async def take(self, message: ExecInput) -> None:
        if self._relay is not None:
            self._relay.take(message.segment)

    def leave(self) -> bool:
        return False

    async def close(self) -> None:
        self._sockets.close()
        self._relay = None  # breaks a reference cycle

    async def _connect(self) -> socket.socket:
        """Connect to loopback, or else to an address to which the task has bound the port."""
        try:
            return await self._connect_to("127.0.0.1")
        except ConnectionRefusedError:
            bound: list[str] = []
            with suppress(OSError):  # the kernel has no sock_diag
                bound = await self._sandboxes.run_in_sandbox(
                    self._task_id, partial(bound_addresses, self._port)
                )
            for address in ("::1", *bound):
                with suppress(OSError):
                    return await self._connect_to(address)
            raise

    async def _connect_to(self, address: str) -> socket.socket:
        self._sockets.close()
        create = partial(socket.socket, socket.AF_INET6 if ":" in address else socket.AF_INET)
        sock = self._sockets.enter_context(await self._sandboxes.run_in_sandbox(self._task_id, create))
        sock.setblocking(False)
        reset_on_close(sock)
        await asyncio.get_running_loop().sock_connect(sock, (address, self._port))
        return sock
