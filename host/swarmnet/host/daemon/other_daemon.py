"""Queries between the manager and the worker on one host, over their Unix sockets."""

from pathlib import Path
from typing import Final

import grpc.aio

from swarmnet.api.v1 import local_pb2, local_pb2_grpc
from swarmnet.core.grpc_channels import DIRECT

_TIMEOUT_S: Final = 2.0


async def query_daemon(socket: Path) -> local_pb2.LocalInfo | None:
    """Return the status of the daemon that listens on `socket`, or None if it does not respond."""
    options = (DIRECT,)
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=options) as channel:
        try:
            return await local_pb2_grpc.LocalStub(channel).GetInfo(
                local_pb2.GetInfoRequest(), timeout=_TIMEOUT_S
            )
        except grpc.aio.AioRpcError:
            return None
