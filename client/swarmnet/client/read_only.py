"""A client that is limited to what a read-only certificate allows, whatever credentials it has."""

from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing
from typing import Any

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import options_pb2 as options
from swarmnet.client.client import Client
from swarmnet.client.control import A, BidiStream, Q, Rpc, Stream
from swarmnet.core.errors import PermissionDenied
from swarmnet.core.store.secrecy import redact

_METHODS = control.DESCRIPTOR.services_by_name["Control"].methods_by_name


class ReadOnlyClient(Client):
    """A wrapper that restricts a client to read-only calls, for the read-only Docker socket and the
    dashboard.

    It applies the managers' rules for readers: the roles of each RPC, and `redact` on every response.
    """

    def __init__(self, client: Client) -> None:
        self._client = client

    async def close(self) -> None:
        await self._client.close()

    async def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        _check_allowed(rpc.name)
        return redact(await self._client.invoke(rpc, request, timeout_s))

    def watch(
        self, *kinds: control.ObjectKind.ValueType, after: int = 0
    ) -> AsyncGenerator[control.WatchEvent]:
        return _redacted(self._client.watch(*kinds, after=after))

    def stream(self, rpc: Stream[Q, A], request: Q) -> AsyncGenerator[A]:
        _check_allowed(rpc.name)
        return _redacted(self._client.stream(rpc, request))

    def talk(self, rpc: BidiStream[Q, A], requests: AsyncIterable[Q]) -> AsyncGenerator[A]:
        _check_allowed(rpc.name)
        return _redacted(self._client.talk(rpc, requests))


def _check_allowed(name: str) -> None:
    extensions: Any = _METHODS[name].GetOptions().Extensions
    if not extensions[options.roles].reader:
        raise PermissionDenied(
            f"a read-only client may not call {name}", hint="Use a socket or certificate with full rights."
        )


async def _redacted(answers: AsyncGenerator[A]) -> AsyncGenerator[A]:
    async with aclosing(answers):
        async for answer in answers:
            yield redact(answer)
