"""The worker's side of `exec` in a container task, through the Docker engine."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from aiodocker import DockerError
from aiodocker.containers import DockerContainer
from aiodocker.execs import Exec
from aiohttp import ClientError

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, TerminalSize
from swarmnet.core.limits import EXECUTION_BYTES

_STDERR: Final = 2
"""The stream number of stderr in the engine's multiplexed output."""
_RESIZE_TRIES: Final = 10
_RESIZE_PAUSE_S: Final = 0.02
"""The pause between resize attempts. The engine has no terminal for a moment after the start."""


class ExecContainer:
    """An interactive command in a container. `stream` is None if the command is detached."""

    def __init__(self, started: Exec, stream: Any, spec: ExecSpec) -> None:
        self._exec, self._stream, self._spec = started, stream, spec

    async def run(self, emit: Callable[[ExecOutput], Awaitable[None]]) -> int:
        """Pass the command's output to `emit` until the command exits, then return its exit status."""
        if self._stream is None:
            return 0
        if self._spec.tty and self._spec.HasField("size"):
            await self._resize(self._spec.size)
        while (message := await self._stream.read_out()) is not None:
            error = message.stream == _STDERR
            data = bytes(message.data)
            await emit(ExecOutput(err=data) if error else ExecOutput(out=data))
        return int((await self._exec.inspect())["ExitCode"] or 0)

    async def take(self, message: ExecInput) -> None:
        """Handle one client message: input, end of input, resize or signal. Block while stdin is full."""
        kind = message.WhichOneof("message")
        if kind == "size" and self._spec.tty:
            await self._resize(message.size)
        elif kind == "signal":
            await self._signal(message.signal)
        elif self._stream is not None and self._spec.stdin:
            with suppress(ClientError, OSError, RuntimeError):
                if kind == "data":
                    await self._stream.write_in(message.data)
                elif kind == "end" and not self._spec.tty:
                    self._stream._resp.connection.transport.write_eof()  # noqa: SLF001 - aiodocker has no half-close

    def leave(self) -> bool:
        """Handle the client's disconnect. Always return False, so that the exec stream is closed as in
        docker.
        """
        return False

    async def close(self) -> None:
        if self._stream is not None:
            await self._stream.close()

    async def _resize(self, size: TerminalSize) -> None:
        for _ in range(_RESIZE_TRIES):
            try:
                await self._exec.resize(h=size.rows, w=size.columns)
            except DockerError, ClientError:
                await asyncio.sleep(_RESIZE_PAUSE_S)
            else:
                return

    async def _signal(self, number: int) -> None:
        """Signal the command with kill(2) if it runs on this host. The engine's API cannot signal an exec."""
        with suppress(DockerError, ClientError, OSError):
            inspected = await self._exec.inspect()
            if inspected["Running"] and _is_in(inspected["ContainerID"], inspected["Pid"]):
                os.kill(inspected["Pid"], number)


def _is_in(container_id: str, pid: int) -> bool:
    return container_id.encode() in Path(f"/proc/{pid}/cgroup").read_bytes()


async def start(container: DockerContainer, spec: ExecSpec) -> ExecContainer:
    """Start an interactive command in a container. Raise DockerError or ClientError on failure."""
    execution = await container.exec(
        list(spec.command),
        stdin=spec.stdin,
        tty=spec.tty,
        user=spec.user,
        environment=list(spec.env),
        workdir=spec.workdir or None,
    )
    if spec.detach:
        await execution.start(detach=True)
        return ExecContainer(execution, None, spec)
    stream = execution.start()
    await stream._init()  # noqa: SLF001 - otherwise the command starts only at the first read
    return ExecContainer(execution, stream, spec)


async def run_to_completion(container: DockerContainer, command: Sequence[str]) -> dispatcher.Execution:
    """Run a command in a container to completion, and return its exit status and size-limited output."""
    started = await container.exec(list(command))
    outputs, truncated = {False: bytearray(), True: bytearray()}, False
    async with started.start() as stream:
        while (message := await stream.read_out()) is not None:
            written = outputs[message.stream == _STDERR]
            truncated |= len(written) + len(message.data) > EXECUTION_BYTES
            written += message.data[: EXECUTION_BYTES - len(written)]
    code = (await started.inspect())["ExitCode"]
    return dispatcher.Execution(
        out=bytes(outputs[False]), err=bytes(outputs[True]), exit_code=code, truncated=truncated
    )
