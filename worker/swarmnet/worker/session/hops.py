"""Connectivity checks of each hop to a service, run from a task's network namespace or the host's."""

import asyncio
import socket
from functools import partial
from ipaddress import ip_address
from typing import Final

import dns.exception
import dns.message
import dns.rdatatype

from swarmnet.api.v1 import health_pb2 as health
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.worker.network.interface import SandboxRunner
from swarmnet.worker.network.netlink.netlink import family_of

_TIMEOUT_S: Final = 2.0
_MAX_CONCURRENT: Final = 256
_ANSWER_BYTES: Final = 4096
_RESOLVER: Final = (RESOLVER_ADDRESS, 53)


async def try_hops(sandboxes: SandboxRunner, question: health.HopsQuestion) -> health.NodeHops:
    """Test each hop to a service by DNS lookup or TCP connection, and return the results. Takes seconds."""
    limit = asyncio.Semaphore(_MAX_CONCURRENT)

    async def one(hop: health.Hop) -> health.Hop:
        async with limit:
            return await _check_hop(sandboxes, hop)

    return health.NodeHops(hops=await asyncio.gather(*map(one, question.hops)))


async def _check_hop(sandboxes: SandboxRunner, hop: health.Hop) -> health.Hop:
    result = health.Hop()
    result.CopyFrom(hop)
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            if hop.kind == health.HOP_KIND_NAME:
                result.error = await _look_up(sandboxes, hop)
            else:
                await _connect(sandboxes, hop)
    except TimeoutError:
        result.error = "no answer"
    except ConnectionRefusedError:
        result.error, result.refused = "refused", True
    except OSError as error:
        result.error = error.strerror or str(error)
    return result


async def _connect(sandboxes: SandboxRunner, hop: health.Hop) -> None:
    (address,) = hop.addresses
    with await _open(sandboxes, hop.task_id, address, socket.SOCK_STREAM) as client:
        await asyncio.get_running_loop().sock_connect(client, (address, hop.port))


async def _look_up(sandboxes: SandboxRunner, hop: health.Hop) -> str:
    """Resolve the hop's name. Return an error if the answer is missing or wrong, else an empty string."""
    addresses = {
        address
        for kind in (dns.rdatatype.A, dns.rdatatype.AAAA)
        for address in await _query(sandboxes, hop, dns.message.make_query(hop.to, kind))
    }
    if not addresses:
        return "there is no such name"
    if hop.addresses and not addresses & set(map(ip_address, hop.addresses)):
        return f"leads to {', '.join(sorted(map(str, addresses)))}"
    return ""


async def _query(sandboxes: SandboxRunner, hop: health.Hop, query: dns.message.Message) -> list[object]:
    loop = asyncio.get_running_loop()
    with await _open(sandboxes, hop.task_id, _RESOLVER[0], socket.SOCK_DGRAM) as client:
        await loop.sock_connect(client, _RESOLVER)
        await loop.sock_sendall(client, query.to_wire())
        raw = await loop.sock_recv(client, _ANSWER_BYTES)
    try:
        answer = dns.message.from_wire(raw)
    except dns.exception.DNSException as error:
        raise OSError(f"invalid DNS response: {error}") from None
    return [ip_address(each.address) for rows in answer.answer for each in rows if hasattr(each, "address")]


async def _open(
    sandboxes: SandboxRunner, task_id: str, address: str, kind: socket.SocketKind
) -> socket.socket:
    """Open a socket in the task's network namespace, or in the host's if `task_id` is empty."""
    make = partial(socket.socket, family_of(address), kind | socket.SOCK_NONBLOCK)
    return await sandboxes.run_in_sandbox(task_id, make) if task_id else make()
