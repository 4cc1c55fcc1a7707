"""A command inside of a container, and what it wrote."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aiodocker.containers import DockerContainer

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.limits import EXECUTION_BYTES

_STDERR: Final = 2
"""The engine's number for that stream."""


async def run(container: DockerContainer, command: Sequence[str]) -> dispatcher.Execution:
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
