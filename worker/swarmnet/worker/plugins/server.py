"""The worker's root-only socket for the CNI and netavark plugins. client.py describes the protocol."""

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.errors import FailedPrecondition, Internal, InvalidArgument, SwarmnetError
from swarmnet.core.limits import MAX_ATTACHMENTS
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import network_name
from swarmnet.core.network.datapath.ports import reserved_port_use
from swarmnet.core.network.leases import Key
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.attach.attacher import Attacher, Request
from swarmnet.worker.attach.contract import ATTACH_TIMEOUT_S
from swarmnet.worker.attach.mounts import Namespace
from swarmnet.worker.network.dns.resolver_alias import resolver_of
from swarmnet.worker.plugins import interfaces
from swarmnet.worker.plugins.client import MAX_MESSAGE_BYTES, SOCKET_NAME, Document

log = structlog.get_logger()

GetAttacher = Callable[[], Attacher | None]
"""Returns None while the worker is in no swarm."""
_RETRY_S: Final = 1.0
_PORTS: Final = range(1, 65536)


@asynccontextmanager
async def serving_plugins(run_dir: Path, attacher: GetAttacher) -> AsyncIterator[None]:
    """Serve the CNI and netavark plugins on a socket in `run_dir`, whose lock the caller must hold."""
    path, jobs = run_dir / SOCKET_NAME, Jobs()
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as listener:
        listener.bind(str(path))
        path.chmod(0o600)
        listener.listen(MAX_ATTACHMENTS)
        jobs.start(_accept(listener, run_dir, attacher, jobs))
        try:
            yield
        finally:
            await jobs.cancel()
            path.unlink(missing_ok=True)


async def _accept(listener: socket.socket, run_dir: Path, attacher: GetAttacher, jobs: Jobs) -> None:
    while True:
        await _wait_until_readable(listener)
        try:
            jobs.start(_serve(listener.accept()[0], run_dir, attacher))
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


async def _serve(connection: socket.socket, run_dir: Path, attacher: GetAttacher) -> None:
    with connection, ExitStack() as stack, suppress(ConnectionError):
        connection.setblocking(False)
        await _wait_until_readable(connection)
        request, descriptors, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 1)
        for each in descriptors:
            stack.callback(os.close, each)
            os.set_inheritable(each, False)
        try:
            reply = await _answer(json.loads(request), descriptors, run_dir, attacher()) if request else {}
        except SwarmnetError as error:
            reply = _refusal(error)
        except Exception:
            log.exception("plugin call failed")
            reply = _refusal(Internal("internal error in the worker: see its log"))
        connection.send(json.dumps(reply).encode())


async def _answer(
    request: Document, descriptors: Sequence[int], run_dir: Path, attacher: Attacher | None
) -> Document:
    if attacher is None:
        if request["method"] in ("detach", "collect"):
            return {}
        raise FailedPrecondition(
            "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
        )
    match request:
        case {"method": "attach", "network": str()} if descriptors:
            return await _attach(attacher, request, descriptors[0], run_dir)
        case {"method": "detach", "key": key}:
            await attacher.detach(Key(*key))
        case {"method": "collect", "owner": owner, "valid": valid}:
            await attacher.collect(owner, {Key(*each) for each in valid})
        case {"method": "status"}:
            await attacher.require_source(network=str(request.get("network", "")))
        case _:
            raise InvalidArgument(
                "invalid request: the method is unknown, or an argument is missing or malformed",
                hint="Check the runtime's network configuration.",
            )
    return {}


async def _attach(attacher: Attacher, request: Document, descriptor: int, run_dir: Path) -> Document:
    key, namespace = Key(*request["key"]), Namespace(request["namespace"], descriptor)
    interface = request.get("interface", key.interface)
    names = list(dict.fromkeys(str(each) for each in request["names"] if each))
    fixed = sorted(map(_address, request.get("addresses", ())), key=lambda each: ":" in each)
    ranges = (_ports(*each, is_held="holds_ports" in request) for each in request.get("ports", ()))
    ports = tuple(dict.fromkeys(port for each in ranges for port in each))
    if request.get("udp_is_implied"):
        ports = _without_reserved_udp(ports)
    wanted = Request(key, namespace, request["network"], interface, names, fixed[0] if fixed else "", ports)
    endpoint = (await attacher.attach(wanted, timeout_s=request.get("timeout_s", ATTACH_TIMEOUT_S))).endpoint
    inside = f"/proc/self/fd/{descriptor}"
    try:
        granted = [*(each.partition("/")[0] for each in endpoint.addresses), endpoint.mac]
        if refused := {*fixed, request.get("mac") or endpoint.mac}.difference(granted):
            raise InvalidArgument(
                f"cannot assign {min(refused)}: the container would have {', '.join(granted)}",
                hint="Give one IPv4 address. The IPv6 address and the MAC derive from it.",
            )
        if limits := request.get("limits"):
            outside = str(run_dir / "netns" / network_name(endpoint.network_id))
            await asyncio.to_thread(interfaces.limit, inside, interface, outside, limits)
        found = await asyncio.to_thread(interfaces.describe, inside, interface)
    except Exception as error:
        await attacher.detach(key, retain=False)
        if isinstance(error, OSError):
            hint = "A bandwidth limit needs the kernel module sch_tbf." if request.get("limits") else ""
            raise FailedPrecondition(f"cannot set up {interface}: {error.strerror}", hint=hint) from None
        raise
    if ports and "egress" not in found:  # no error: Podman does not say whether another network follows
        log.warning(
            "ports are not published unless the container also joins a network that is not internal",
            container=key.container_id,
            network=request["network"],
        )
    resolver = await asyncio.to_thread(resolver_of, key.adapter, interface)
    return found | {"mac": endpoint.mac, "addresses": endpoint.addresses, "resolver": resolver}


def _address(text: object) -> str:
    try:
        return str(ip_address(str(text).partition("%")[0]))
    except ValueError:
        raise InvalidArgument(f"invalid IP address {text!r}", hint="Write it like 10.0.1.9.") from None


def _ports(
    protocol: str, number: int, target: int, host_ip: str | None, count: int, *, is_held: bool
) -> Iterator[HostPort]:
    """Yield the mappings of `count` consecutive ports. Raise InvalidArgument."""
    protocol = str(protocol).lower()
    are_ports = all(type(each) is int and each in _PORTS for each in (number, target, count))
    if protocol not in ("tcp", "udp") or not are_ports or max(number, target) + count > _PORTS.stop:
        raise InvalidArgument(
            f"invalid port mapping {number}:{target}/{protocol}",
            hint="Use ports from 1 to 65535, with tcp or udp.",
        )
    address = _address(host_ip) if host_ip else ""
    return (HostPort(protocol, number + at, target + at, address, is_held=is_held) for at in range(count))


def _without_reserved_udp(ports: Sequence[HostPort]) -> tuple[HostPort, ...]:
    """Leave out the reserved UDP ports, with a warning.

    Nomad maps every port for both protocols, and a third of its dynamic ports are reserved for UDP.
    """
    kept = []
    for port in ports:
        if port.protocol == "udp" and (use := reserved_port_use("udp", port.number)):
            log.warning("published port conflict", reason=f"port {port.number}/udp not published here: {use}")
        else:
            kept.append(port)
    return tuple(kept)


def _refusal(error: SwarmnetError) -> Document:
    return {"error": error.message, "reason": error.reason, "hint": error.hint}
