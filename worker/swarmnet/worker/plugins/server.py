"""The worker's root-only socket for the CNI and netavark plugins. client.py describes the protocol."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.errors import FailedPrecondition, Internal, InvalidArgument, SwarmnetError
from swarmnet.core.limits import MAX_ATTACHMENTS, RESOLVER_ADDRESS
from swarmnet.core.network.datapath.desired import LocalEndpoint
from swarmnet.worker.jobs import Jobs
from swarmnet.worker.plugins.client import MAX_MESSAGE_BYTES, SOCKET_NAME, Document
from swarmnet.worker.plugins.containers import Containers
from swarmnet.worker.plugins.records import Key

log = structlog.get_logger()

GetContainers = Callable[[], Containers | None]
"""Returns None while the worker is in no swarm."""
_RETRY_S: Final = 1.0


@asynccontextmanager
async def serving_plugins(run_dir: Path, containers: GetContainers) -> AsyncIterator[None]:
    """Serve the CNI and netavark plugins on a socket in `run_dir`, whose lock the caller must hold."""
    path, jobs = run_dir / SOCKET_NAME, Jobs()
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as listener:
        listener.bind(str(path))
        path.chmod(0o600)
        listener.listen(MAX_ATTACHMENTS)
        jobs.start(_accept(listener, containers, jobs))
        try:
            yield
        finally:
            await jobs.cancel()
            path.unlink(missing_ok=True)


async def _accept(listener: socket.socket, containers: GetContainers, jobs: Jobs) -> None:
    while True:
        await _wait_until_readable(listener)
        try:
            jobs.start(_serve(listener.accept()[0], containers))
        except OSError as error:
            log.warning("failed to accept a plugin's connection", error=str(error))
            await asyncio.sleep(_RETRY_S)


async def _wait_until_readable(sock: socket.socket) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock.fileno())


async def _serve(connection: socket.socket, containers: GetContainers) -> None:
    with connection, ExitStack() as stack, suppress(ConnectionError):
        connection.setblocking(False)
        await _wait_until_readable(connection)
        request, descriptors, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 1)
        for each in descriptors:
            stack.callback(os.close, each)
            os.set_inheritable(each, False)
        try:
            reply = await _answer(json.loads(request), descriptors, containers()) if request else {}
        except SwarmnetError as error:
            reply = _refusal(error)
        except Exception:
            log.exception("plugin call failed")
            reply = _refusal(Internal("internal error in the worker: see its log"))
        connection.send(json.dumps(reply).encode())


async def _answer(request: Document, descriptors: Sequence[int], containers: Containers | None) -> Document:
    if containers is None:
        if request["method"] in ("detach", "collect"):
            return {}
        raise FailedPrecondition(
            "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
        )
    match request:
        case {"method": "attach", "key": key, "namespace": path, "network": str(network), "names": names}:
            names = list(dict.fromkeys(str(each) for each in names if each))
            return _interface(await containers.attach(Key(*key), descriptors[0], path, network, names))
        case {"method": "check", "key": key}:
            return _interface(await containers.check(Key(*key)))
        case {"method": "detach", "key": key}:
            await containers.detach(Key(*key))
        case {"method": "collect", "owner": owner, "valid": valid}:
            await containers.collect(owner, {Key(*each) for each in valid})
        case {"method": "was-attached", "key": key}:
            return {"result": containers.was_attached(Key(*key))}
        case {"method": "status"}:
            await containers.require_managers()
        case _:
            raise InvalidArgument(
                "invalid request: the method is unknown, or an argument is missing or malformed",
                hint="Check the runtime's network configuration.",
            )
    return {}


def _interface(endpoint: LocalEndpoint) -> Document:
    return {"mac": endpoint.mac, "addresses": endpoint.addresses, "resolver": RESOLVER_ADDRESS}


def _refusal(error: SwarmnetError) -> Document:
    return {"error": error.message, "reason": error.reason, "hint": error.hint}
