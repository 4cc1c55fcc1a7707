"""Hops on the way to a service, tried as clients take them: in a task's network namespace, or the host's."""

from __future__ import annotations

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
_AT_ONCE: Final = 256
_ANSWER_BYTES: Final = 4096
_RESOLVER: Final = (RESOLVER_ADDRESS, 53)


async def try_hops(sandboxes: SandboxRunner, question: health.HopsQuestion) -> health.NodeHops:
    """Each with what came of it; takes up to some seconds."""
    limit = asyncio.Semaphore(_AT_ONCE)

    async def one(hop: health.Hop) -> health.Hop:
        async with limit:
            return await _try(sandboxes, hop)

    return health.NodeHops(hops=await asyncio.gather(*map(one, question.hops)))


async def _try(sandboxes: SandboxRunner, hop: health.Hop) -> health.Hop:
    tried = health.Hop()
    tried.CopyFrom(hop)
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            if hop.kind == health.HOP_KIND_NAME:
                tried.error = await _look_up(sandboxes, hop)
            else:
                await _connect(sandboxes, hop)
    except TimeoutError:
        tried.error = "no answer"
    except ConnectionRefusedError:
        tried.error, tried.refused = "refused", True
    except OSError as error:
        tried.error = error.strerror or str(error)
    return tried


async def _connect(sandboxes: SandboxRunner, hop: health.Hop) -> None:
    (address,) = hop.addresses
    with await _open(sandboxes, hop.task_id, address, socket.SOCK_STREAM) as client:
        await asyncio.get_running_loop().sock_connect(client, (address, hop.port))


async def _look_up(sandboxes: SandboxRunner, hop: health.Hop) -> str:
    """What is wrong with the answer, if anything."""
    addresses = {
        address
        for kind in (dns.rdatatype.A, dns.rdatatype.AAAA)
        for address in await _ask(sandboxes, hop, dns.message.make_query(hop.to, kind))
    }
    if not addresses:
        return "there is no such name"
    if hop.addresses and not addresses & set(map(ip_address, hop.addresses)):
        return f"leads to {', '.join(sorted(map(str, addresses)))}"
    return ""


async def _ask(sandboxes: SandboxRunner, hop: health.Hop, query: dns.message.Message) -> list[object]:
    loop = asyncio.get_running_loop()
    with await _open(sandboxes, hop.task_id, _RESOLVER[0], socket.SOCK_DGRAM) as client:
        await loop.sock_connect(client, _RESOLVER)
        await loop.sock_sendall(client, query.to_wire())
        raw = await loop.sock_recv(client, _ANSWER_BYTES)
    try:
        answer = dns.message.from_wire(raw)
    except dns.exception.DNSException as error:
        raise OSError(f"the answer makes no sense: {error}") from None
    return [ip_address(each.address) for rows in answer.answer for each in rows if hasattr(each, "address")]


async def _open(
    sandboxes: SandboxRunner, task_id: str, address: str, kind: socket.SocketKind
) -> socket.socket:
    """A socket of the task's namespace, or of the host's."""
    make = partial(socket.socket, family_of(address), kind | socket.SOCK_NONBLOCK)
    return await sandboxes.run_in_sandbox(task_id, make) if task_id else make()
