"""The client of a Docker engine, for a worker that outlives it."""

from __future__ import annotations

from typing import Any, Final

from aiodocker import Docker, DockerError
from aiodocker.containers import DockerContainer
from aiohttp import ClientError, ClientResponse, ClientTimeout

_BAD_REQUEST: Final = 400
NOT_FOUND: Final = 404
NO_ENGINE: Final = 900
"""aiodocker's own: the engine did not answer at all."""


class Engine(Docker):
    """`Docker` asks an engine once for its API's version. This one asks anew when the engine was away, or
    refuses that version: it may be another release by then.

    And it has as many connections as it needs. Each task that runs is waited for by one, and a hundred of
    them would keep the worker from its engine.
    """

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.connector._limit = 0  # noqa: SLF001 - only a connector of our own could be told

    async def _do_query(self, path: Any, method: str, **options: Any) -> ClientResponse:
        try:
            return await super()._do_query(path, method, **options)
        except DockerError as error:
            if error.status == NO_ENGINE:
                self.api_version = "auto"
            if error.status != _BAD_REQUEST or "client version" not in error.message:
                raise
        self.api_version = "auto"
        return await super()._do_query(path, method, **options)

    async def stream(self, path: str, parameters: dict[str, Any]) -> ClientResponse:
        """An answer that is read as it comes, and closed by whoever asked. DockerError."""
        return await self._do_query(path, "GET", params=parameters, timeout=ClientTimeout())


async def delete(container: DockerContainer) -> bool:
    """False if the engine does not answer."""
    try:
        await container.delete(force=True, v=True)
    except DockerError as error:
        return error.status == NOT_FOUND
    except ClientError:
        return False
    return True


def untyped(part: object) -> Any:
    """Parts of aiodocker that have no types."""
    return part
