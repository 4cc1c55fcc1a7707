"""The choice of a server that answers. If none does, this says why, which the client libraries do not."""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from swarmnet.core.compat import foreign_wording
from swarmnet.core.errors import Unavailable
from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores import refusals
from swarmnet.worker.network.kvstore.stores.address import PORTS, StoreAddress
from swarmnet.worker.network.kvstore.stores.credentials import LoadedTls
from swarmnet.worker.network.kvstore.stores.store import timed_out, unreachable

_HEAD_START_S: Final = 0.25
"""How long a server is tried alone, before the next one is tried too."""
_GREETINGS: Final = {
    "etcd": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)),  # with empty SETTINGS
    "zk": b"srvr",
    "consul": b"GET /v1/status/leader HTTP/1.0\r\n\r\n",
}
_X509_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""


class Server(NamedTuple):
    """One of the address's `servers`, its host and port, and the IP address at which it answered."""

    name: str
    host: str
    port: int
    ip: str
    certificate: bytes = b""
    """Its TLS certificate, in DER."""


async def find_server(
    address: StoreAddress, names: Sequence[str], tls: LoadedTls | None, within_s: float
) -> Server:
    """Return the first of the servers `names` to answer. Raise Unavailable if none does in time."""
    if tls is not None and address.kind == "etcd":
        tls.context.set_alpn_protocols(["h2"])
    deadline = asyncio.get_running_loop().time() + within_s

    async def try_name(name: str) -> Server:
        host, port = hostport.split(name, PORTS[address.kind])
        try:
            async with asyncio.timeout_at(deadline):
                found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
                servers = [Server(name, host, port, str(each[4][0])) for each in found]
                return await _race([partial(_greet, address, each, tls) for each in servers])
        except TimeoutError:
            raise timed_out(str(address), within_s) from None
        except (socket.gaierror, UnicodeError) as error:
            raise unreachable(str(address), f"cannot resolve {host}: {error.args[-1]}") from None

    return await _race([partial(try_name, each) for each in names])


async def _race(attempts: Sequence[Callable[[], Awaitable[Server]]]) -> Server:
    """Start the attempts one after another, and return the first result, or raise the most telling error."""

    async def start(position: int) -> Server:
        await asyncio.sleep(position * _HEAD_START_S)
        return await attempts[position]()

    tasks = [asyncio.create_task(start(position)) for position in range(len(attempts))]
    errors = []
    try:
        for each in asyncio.as_completed(tasks):
            try:
                return await each
            except Unavailable as error:
                errors.append(error)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    raise next((each for each in errors if isinstance(each, refusals.Refusal)), errors[0])


async def _greet(address: StoreAddress, server: Server, tls: LoadedTls | None) -> Server:
    """Send a greeting and await a reply: a server may reject the client certificate after the handshake."""
    context, host = (tls.context, server.host) if tls is not None else (None, None)
    try:
        reader, writer = await asyncio.open_connection(
            server.ip, server.port, ssl=context, server_hostname=host
        )
        try:
            writer.write(_GREETINGS[address.kind])
            await reader.readexactly(1)
            if secured := writer.get_extra_info("ssl_object"):
                server = server._replace(certificate=secured.getpeercert(binary_form=True))
        finally:
            writer.transport.abort()
    except (OSError, asyncio.IncompleteReadError) as error:
        raise _diagnose(address, server, tls, error) from None
    return server


def _diagnose(address: StoreAddress, server: Server, tls: LoadedTls | None, error: Exception) -> Unavailable:
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code == _X509_EXPIRED:
            return refusals.server_certificate_expired(server.name)
        return refusals.server_certificate_rejected(server.name, error.verify_message)
    hung_up = isinstance(error, asyncio.IncompleteReadError | ConnectionResetError | BrokenPipeError)
    alert = (error.reason or "") if isinstance(error, ssl.SSLError) else ""
    rejected = foreign_wording.tls_peer_rejected_certificate(alert)
    # Not every server sends an alert before it hangs up.
    if (rejected or hung_up) and tls is not None and (expired_at := tls.expired_at()) is not None:
        return refusals.own_certificate_expired(address, expired_at)
    if rejected:
        return refusals.own_certificate_rejected(address, alert)
    if hung_up:
        return unreachable(str(address), "the server closed the connection")
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return unreachable(str(address), os.strerror(error.errno))
    return unreachable(str(address), str(error))
