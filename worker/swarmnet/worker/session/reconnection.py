"""Validation of the manager addresses that an operator supplies after all managers have moved."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import grpc.aio

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unauthenticated, Unavailable
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.core.text import hostport
from swarmnet.host.node.channel import await_response
from swarmnet.host.node.enrol import presented_certificate

MAX_ADDRESSES: Final = 16
_TIMEOUT_S: Final = 5.0
Explain = Callable[[str, Unavailable], Awaitable[SwarmnetError]]


async def probe_managers(
    addresses: Sequence[str],
    connect: Callable[[str], grpc.aio.Channel],
    explain: Explain,
) -> list[str]:
    """Return the addresses (host:port) at which a manager of this swarm answers.

    Raise InvalidArgument for a malformed address, or the first address's error if no manager answers.
    """
    if not 0 < len(addresses) <= MAX_ADDRESSES:
        raise InvalidArgument(
            f"{len(addresses)} addresses of managers were given",
            hint=f"Give 1 to {MAX_ADDRESSES}: `swarmnet swarm reconnect HOST[:PORT]...`.",
        )
    normalized = list(dict.fromkeys(hostport.with_port(each, MANAGER_PORT) for each in addresses))
    errors = await asyncio.gather(*(_probe(each, connect, explain) for each in normalized))
    answered = [address for address, error in zip(normalized, errors, strict=True) if error is None]
    if not answered and (first := errors[0]) is not None:
        raise await explain(normalized[0], first)
    return answered


async def _probe(
    address: str, connect: Callable[[str], grpc.aio.Channel], explain: Explain
) -> Unavailable | None:
    """Return the connection error for an address, or None if a manager of this swarm gives any reply."""
    try:
        channel = connect(address)
    except Unauthenticated:  # an expired certificate can be reissued only once a manager is known
        return await _probe_certificate(address, explain)
    async with channel:
        stub = ca_pb2_grpc.CertificateAuthorityStub(channel)
        try:
            await await_response(stub.GetRole(ca_pb2.GetRoleRequest(), timeout=_TIMEOUT_S), address)
        except Unavailable as error:
            # a subclass comes from a manager without a leader
            return error if type(error) is Unavailable else None
        except SwarmnetError:
            return None
    return None


async def _probe_certificate(address: str, explain: Explain) -> Unavailable | None:
    """Return None if the server at an address presents a valid certificate of this swarm."""
    try:
        await presented_certificate(address)
    except Unavailable as error:
        return error
    unusable = Unavailable(f"the server at {address} has no valid certificate of this swarm")
    return None if await explain(address, unusable) is unusable else unusable
