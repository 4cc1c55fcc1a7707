"""`swarmnet docker-api`: serve the Docker Engine API for this swarm."""

import asyncio
import gc
import os
import signal
from collections.abc import Mapping
from contextlib import AsyncExitStack
from socket import socket
from typing import TYPE_CHECKING, Final

import click

from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.connection.session import Session
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import InvalidArgument, NotSupportedHere
from swarmnet.host.aio.grpc_loop import GrpcLoop
from swarmnet.host.daemon.watchdog import WATCHDOG

if TYPE_CHECKING:
    from swarmnet.cli.docker_api.listeners import Tls

_ENGINE: Final = "unix:///run/docker.sock"
_FILE: Final = click.Path(dir_okay=False)


@click.command("docker-api", cls=DockerCommand)
@click.option("--listen", multiple=True, metavar="ADDRESS",
              help="Address to listen on: unix:///PATH, or tcp://HOST:2376 with TLS. Repeatable.  "
                   "[default: unix:///run/swarmnet/docker.sock]")  # fmt: skip
@click.option("--engine", default=_ENGINE, show_default=True, metavar="unix:///PATH",
              help="Local Docker engine for containers, images and builds; '' for none.")  # fmt: skip
@click.option("--read-only", is_flag=True,
              help="Refuse changes, hide secrets and use no engine (for dashboards).")  # fmt: skip
@click.option(
    "--tlscacert", default="", type=_FILE, metavar="FILE", help="Trust client certificates signed by this CA."
)
@click.option("--tlscert", default="", type=_FILE, metavar="FILE", help="Path to the TLS certificate file.")
@click.option("--tlskey", default="", type=_FILE, metavar="FILE", help="Path to the TLS key file.")
@click.pass_obj
def docker_api(
    session: Session,
    *,
    listen: tuple[str, ...],
    engine: str,
    read_only: bool,
    tlscacert: str,
    tlscert: str,
    tlskey: str,
) -> None:
    """Serve the Docker Engine API, so that docker's tools work with this swarm.

    Runs until Ctrl-C. Only its owner can access the socket, because access gives full control of the swarm.
    Requests about containers, images and volumes are forwarded to the local Docker engine.

    \b
    Example:
      swarmnet docker-api &
      docker context create my-swarm --docker host=unix:///run/swarmnet/docker.sock
      docker context use my-swarm
      docker network create --driver overlay --opt encrypted my-multi-host-network
    """
    try:
        import aiohttp  # noqa: F401
    except ImportError:
        raise NotSupportedHere(
            "docker-api needs aiohttp, which is not installed", hint="pip install 'swarmnet[docker-api]'"
        ) from None
    from swarmnet.cli.docker_api.listeners import Tls, inherited_sockets, parse_listen_address

    inherited = inherited_sockets()
    named = listen or (f"unix://{session.run_dir}/docker.sock",)
    addresses = [
        parse_listen_address(each)
        for each in dict.fromkeys((*named, *(f"unix://{path}" for path in inherited)))
    ]
    tls = _tls(Tls(tlscacert, tlscert, tlskey), addresses)
    engine_path = "" if read_only or not engine else _engine(engine, addresses)
    gc.set_threshold(2_000)  # the entry point's threshold suits short commands
    WATCHDOG.start(os.environ)
    with asyncio.Runner(loop_factory=GrpcLoop) as runner:
        runner.run(_serve(session, addresses, inherited, tls, engine_path, read_only=read_only))


def _tls(files: Tls, endpoints: list[Endpoint]) -> Tls | None:
    """Return the TLS files, or None without a TCP listener. Raise InvalidArgument if a file is missing."""
    if all(each.path for each in endpoints):
        return None
    if not all(files):
        raise InvalidArgument(
            "listening on TCP requires TLS with client certificates",
            hint="Give --tlscacert, --tlscert and --tlskey, as for dockerd.",
        )
    return files


def _engine(address: str, endpoints: list[Endpoint]) -> str:
    from swarmnet.cli.docker_api.listeners import parse_listen_address

    path = parse_listen_address(address).path
    if not path:
        raise InvalidArgument("--engine must be a unix socket on this host", hint=f"For example: {_ENGINE}.")
    if os.path.realpath(path) in {os.path.realpath(each.path) for each in endpoints if each.path}:
        raise InvalidArgument(
            f"{path} is both --listen and --engine", hint="Choose another path for one of them."
        )
    return path


async def _serve(
    session: Session,
    endpoints: list[Endpoint],
    inherited: Mapping[str, socket],
    tls: Tls | None,
    engine: str,
    *,
    read_only: bool,
) -> None:
    from swarmnet.cli.docker_api.engine import Engine
    from swarmnet.cli.docker_api.gateway import Gateway
    from swarmnet.cli.docker_api.listeners import ReloadingContext, address_of, listening_at
    from swarmnet.cli.docker_api.server import serving

    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    context = ReloadingContext(tls) if tls is not None else None
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(session.client())
        gateway = Gateway(client, Engine(engine), session.local_run_dir, read_only=read_only)
        for address in endpoints:
            listening = inherited.get(address.path) or stack.enter_context(listening_at(address))
            secured = None if address.path else context
            await stack.enter_async_context(serving(gateway, listening, secured))
            click.echo(address_of(address))
        WATCHDOG.report_ready(asyncio.get_running_loop().call_soon_threadsafe)
        await ended.wait()
