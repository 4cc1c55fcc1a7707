"""Managers that an operator knows of: all may have other addresses than the ones this worker was told."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import grpc.aio

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.core.text import hostport
from swarmnet.host.node.channel import await_response

MAX_ADDRESSES: Final = 16
_ANSWER_S: Final = 5.0


async def check(
    addresses: Sequence[str],
    connect: Callable[[str], grpc.aio.Channel],
    explain: Callable[[str, Unavailable], Awaitable[SwarmnetError]],
) -> list[str]:
    """host:port of those at which a manager of this swarm answers.

    InvalidArgument for what is no address; why the first one does not answer if none does."""
    if not 0 < len(addresses) <= MAX_ADDRESSES:
        raise InvalidArgument(
            f"{len(addresses)} addresses of managers were given",
            hint=f"Give one to {MAX_ADDRESSES}: `swarmnet swarm reconnect HOST[:PORT]...`.",
        )
    places = list(dict.fromkeys(hostport.with_port(each, MANAGER_PORT) for each in addresses))
    refusals = await asyncio.gather(*(_refusal(each, connect) for each in places))
    answered = [place for place, refusal in zip(places, refusals, strict=True) if refusal is None]
    if not answered and (first := refusals[0]) is not None:
        raise await explain(places[0], first)
    return answered


async def _refusal(address: str, connect: Callable[[str], grpc.aio.Channel]) -> Unavailable | None:
    """Why no manager of this swarm answers there; None if one does, whatever it says."""
    async with connect(address) as channel:
        stub = ca_pb2_grpc.CertificateAuthorityStub(channel)
        try:
            await await_response(stub.GetRole(ca_pb2.GetRoleRequest(), timeout=_ANSWER_S), address)
        except Unavailable as error:
            return error if type(error) is Unavailable else None  # a manager without a leader says that
        except SwarmnetError:
            return None
    return None
