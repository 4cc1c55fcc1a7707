"""What an engine says when it does not do something, in an operator's words."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from aiodocker import DockerError
from aiohttp import ClientError

from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.worker.orchestrator.docker.client import NO_ENGINE


@contextmanager
def refusals() -> Iterator[None]:
    """Convert engine errors and connection errors to FailedPrecondition."""
    try:
        yield
    except (DockerError, ClientError) as error:
        raise FailedPrecondition(explained(error)) from None


def explained(error: Exception) -> str:
    """Return a message for operators that describes an error of the engine or the worker."""
    if isinstance(error, SwarmnetError):
        return error.message
    if isinstance(error, DockerError) and error.status != NO_ENGINE:
        return f"the container engine refused: {error.message}"
    if isinstance(error, (DockerError, ClientError)):
        return f"cannot reach the container engine: {error}"
    return str(error) if isinstance(error, OSError) else repr(error)
