"""The part of the control API that a worker with a cluster store answers itself: networks and keys."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final, TypeVar

import grpc
from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.worker.network.kvstore.service import StoreModeService

_SERVICE: Final = "swarmnet.api.v1.Control"
Request = TypeVar("Request", bound=Message)


def network_rpcs(desk: Callable[[], StoreModeService]) -> grpc.GenericRpcHandler:
    """Answers these RPCs by the names that managers have for them; leaves all others to the next handler."""
    return grpc.method_handlers_generic_handler(
        _SERVICE,
        {
            "CreateNetwork": _rpc(control.CreateNetworkRequest, lambda r: desk().create_network(r)),
            "ListNetworks": _rpc(control.ListRequest, lambda r: desk().list_networks(r)),
            "GetNetwork": _rpc(control.GetRequest, lambda r: desk().get_network(r)),
            "ListKeys": _rpc(control.ListKeysRequest, lambda r: desk().list_keys(r)),
            "RotateKeys": _rpc(control.RotateKeysRequest, lambda r: desk().rotate_keys(r)),
            "Watch": _stream(control.WatchRequest, lambda r: desk().watch(r)),
            "RemoveNetwork": _rpc(control.GetRequest, lambda r: desk().remove_network(r)),
        },
    )


def _stream(kind: type[Request], answers: Callable[[Request], AsyncGenerator[Message]]) -> Any:
    async def handle(request: Request, context: object) -> AsyncGenerator[Message]:
        async with aclosing(answers(request)) as found:
            async for each in found:
                yield each

    return grpc.unary_stream_rpc_method_handler(
        handle,
        request_deserializer=kind.FromString,
        response_serializer=lambda each: each.SerializeToString(),
    )


def _rpc(kind: type[Request], answer: Callable[[Request], Awaitable[Message]]) -> Any:
    async def handle(request: Request, context: object) -> Message:
        return await answer(request)

    return grpc.unary_unary_rpc_method_handler(
        handle,
        request_deserializer=kind.FromString,
        response_serializer=lambda each: each.SerializeToString(),
    )
