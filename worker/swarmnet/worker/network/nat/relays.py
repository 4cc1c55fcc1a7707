"""TCP relays from IPv6 clients to published ports of IPv4-only sandboxes.

The kernel cannot translate between IP versions, or from [::1]. So the worker accepts these connections and
proxies them. Connections that the kernel translates never reach a relay.
"""

import asyncio
import socket
from collections.abc import Iterable
from contextlib import closing
from typing import Final

import structlog

from swarmnet.core.network.datapath.ports import host_subnet, is_published_on
from swarmnet.core.network.nat.published_ports import PortForward
from swarmnet.core.network.rules.port_sources import admits
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.network.overlay.egress import HAS_IPV6

log = structlog.get_logger()

_IP_FREEBIND: Final = 15
_CHUNK_BYTES: Final = 1 << 18
_MAX_CONNECTIONS: Final = 1000
"""The limit for each port, which leaves the worker descriptors for its own work."""

_KEEPALIVE_IDLE_S: Final = 300
"""The idle time after which TCP keepalive probes start."""


class Relays:
    """One IPv6 relay for each TCP port published on this host, run on the caller's event loop."""

    def __init__(self) -> None:
        self._relays: dict[int, _Relay] = {}
        self._taken: set[int] = set()

    def __contains__(self, port: tuple[str, int]) -> bool:
        """Report whether a relay listens on this (protocol, number) port."""
        protocol, number = port
        return protocol == "tcp" and number in self._relays

    def with_sources(self) -> list[PortForward]:
        """Return the relayed ports that admit only some clients."""
        return sorted(each.forward for each in self._relays.values() if each.forward.allow_from)

    async def update(self, forwards: Iterable[PortForward]) -> None:
        """Relay the TCP ports that are published on IPv6, unless a host process already listens on them."""
        ports = {
            each.number: each
            for each in forwards
            if each.protocol == "tcp" and ":" not in each.address and ":" in (each.host_ip or "::")
        }
        for number, relay in list(self._relays.items()):
            if number in ports and ports[number].host_ip == relay.forward.host_ip:
                await relay.change(ports[number])
            else:
                await self._relays.pop(number).close()
        self._taken.intersection_update(ports)
        for number in sorted(ports.keys() - self._relays.keys()) if HAS_IPV6.exists() else ():
            relay = _Relay(ports[number])
            try:
                await relay.open()
            except OSError as error:
                if number not in self._taken:
                    log.warning(
                        "cannot listen for IPv6 on a published port", port=number, reason=error.strerror
                    )
                self._taken.add(number)
            else:
                self._relays[number] = relay


class _Relay:
    def __init__(self, forward: PortForward) -> None:
        self.forward = forward
        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def open(self) -> None:
        """Start listening. Raise OSError if the port is in use."""
        subnet = host_subnet(self.forward.host_ip or "::")
        listener = socket.socket(socket.AF_INET6)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # the host may get the address later
            listener.bind((str(subnet[0]) if subnet.num_addresses == 1 else "::", self.forward.number))
        except OSError:
            listener.close()
            raise
        self._server = await asyncio.start_server(self._serve, sock=listener, limit=_CHUNK_BYTES)

    async def change(self, forward: PortForward) -> None:
        """Use `forward` for new connections, and end those whose client it does not admit."""
        before, self.forward = self.forward, forward
        if before.allow_from != forward.allow_from:
            denied = {task: each for task, each in self._connections.items() if not self._admits(each)}
            for each in denied.values():
                each.transport.abort()
            await cancel_and_wait(*denied)

    def _admits(self, client: asyncio.StreamWriter) -> bool:
        """Check a client's address. The firewall does too, but the listener outlasts a flush."""
        own, peer = client.get_extra_info("sockname"), client.get_extra_info("peername")
        return peer is not None and (peer[0] in (own[0], "::1") or admits(self.forward.allow_from, peer[0]))

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        await cancel_and_wait(*self._connections)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections[task] = writer
        try:
            is_published = is_published_on(self.forward.host_ip, writer.get_extra_info("sockname")[0])
            if is_published and self._admits(writer) and len(self._connections) <= _MAX_CONNECTIONS:
                await _proxy(reader, writer, self.forward)
        except* OSError:
            writer.transport.abort()  # one side failed, so reset the other
        finally:
            writer.close()
            del self._connections[task]


async def _proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, to: PortForward) -> None:
    """Proxy a connection to a published port's sandbox until both directions end or one fails."""
    backend_reader, backend_writer = await asyncio.open_connection(to.address, to.target, limit=_CHUNK_BYTES)
    _enable_keepalive(writer)
    _enable_keepalive(backend_writer)
    with closing(backend_writer):
        async with asyncio.TaskGroup() as directions:
            directions.create_task(_copy(reader, backend_writer))
            directions.create_task(_copy(backend_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(_CHUNK_BYTES):
        writer.write(chunk)
        await writer.drain()
    writer.write_eof()


def _enable_keepalive(writer: asyncio.StreamWriter) -> None:
    """Turn on TCP keepalive, so that a vanished peer does not hold its connection slot for ever."""
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE_S)
