"""The worker's Docker engine client, which tolerates restarts and upgrades of the engine."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from aiodocker import Docker, DockerError
from aiodocker.containers import DockerContainer
from aiohttp import ClientError, ClientResponse, ClientTimeout

from swarmnet.core.compat import foreign_wording
from swarmnet.core.errors import FailedPrecondition, SwarmnetError

_BAD_REQUEST: Final = 400
NOT_FOUND: Final = 404
NO_ENGINE: Final = 900
"""The status that aiodocker uses when it cannot connect to the engine."""


class Engine(Docker):
    """An aiodocker client that renegotiates the API version and has no connection limit.

    The version is negotiated again after the engine was unreachable or rejects it, since the engine may have
    been upgraded. Each running task holds one connection, so the default limit of 100 would block all
    requests.
    """

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.connector._limit = 0  # noqa: SLF001 - aiodocker has no option for this

    async def _do_query(self, path: Any, method: str, **options: Any) -> ClientResponse:
        try:
            return await super()._do_query(path, method, **options)
        except DockerError as error:
            if error.status == NO_ENGINE:
                self.api_version = "auto"
            if error.status != _BAD_REQUEST or not foreign_wording.docker_refuses_api_version(error.message):
                raise
        self.api_version = "auto"
        return await super()._do_query(path, method, **options)

    async def stream(self, path: str, parameters: dict[str, Any]) -> ClientResponse:
        """Send a GET request without a timeout and return the streaming response, which the caller must
        close.
        """
        return await self._do_query(path, "GET", params=parameters, timeout=ClientTimeout())


async def delete(container: DockerContainer) -> bool:
    """Force-remove a container and its anonymous volumes. Report whether the container is gone."""
    try:
        await container.delete(force=True, v=True)
    except DockerError as error:
        return error.status == NOT_FOUND
    except ClientError:
        return False
    return True


def untyped(part: object) -> Any:
    """Return `part` as Any, for the parts of aiodocker without type annotations."""
    return part


@contextmanager
def translate_errors() -> Iterator[None]:
    """Convert engine errors and connection errors to FailedPrecondition."""
    try:
        yield
    except (DockerError, ClientError) as error:
        raise FailedPrecondition(describe_error(error)) from None


def describe_error(error: Exception) -> str:
    """Return a message for operators that describes an error of the engine or the worker."""
    if isinstance(error, SwarmnetError):
        return error.message
    if isinstance(error, DockerError) and error.status != NO_ENGINE:
        return f"the container engine refused: {error.message}"
    if isinstance(error, (DockerError, ClientError)):
        return f"cannot reach the container engine: {error}"
    return str(error) if isinstance(error, OSError) else repr(error)
