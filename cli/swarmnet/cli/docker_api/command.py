"""`swarmnet docker-api`: docker's own tools on this swarm."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Mapping
from contextlib import AsyncExitStack
from socket import socket
from typing import TYPE_CHECKING, Final

import click

from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.connection.session import Session
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import InvalidArgument, NotSupportedHere
from swarmnet.host.loop import GrpcLoop
from swarmnet.host.supervisor import notify

if TYPE_CHECKING:
    from swarmnet.cli.docker_api.listening import Tls

_ENGINE: Final = "unix:///run/docker.sock"
_FILE: Final = click.Path(dir_okay=False)


@click.command("docker-api", cls=Verb)
@click.option("--listen", multiple=True, metavar="ADDRESS",
              help="unix:///PATH, or tcp://HOST:2376 with TLS; several times for several places.  "
                   "[default: unix:///run/swarmnet/docker.sock]")  # fmt: skip
@click.option("--engine", default=_ENGINE, show_default=True, metavar="unix:///PATH",
              help="The host's own engine, for containers, images and builds; '': none.")  # fmt: skip
@click.option("--read-only", is_flag=True,
              help="For dashboards: change nothing, tell no secret, ask no engine.")  # fmt: skip
@click.option(
    "--tlscacert", default="", type=_FILE, metavar="FILE", help="Certificate authority of the clients."
)
@click.option("--tlscert", default="", type=_FILE, metavar="FILE", help="The server's certificate.")
@click.option("--tlskey", default="", type=_FILE, metavar="FILE", help="Its key.")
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
    """Serve docker's Engine API, so that docker's own tools work on this swarm.

    Runs until Ctrl-C. The socket is open to its owner alone: whoever can open it can do all that an operator
    can. What is about containers, images and volumes goes on to the host's own engine.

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
    from swarmnet.cli.docker_api.listening import Tls, handed_over, parse_place

    handed = handed_over()
    named = listen or (f"unix://{session.run_dir}/docker.sock",)
    places = [parse_place(each) for each in dict.fromkeys((*named, *(f"unix://{path}" for path in handed)))]
    tls = _tls(Tls(tlscacert, tlscert, tlskey), places)
    engine_path = "" if read_only or not engine else _engine(engine, places)
    with asyncio.Runner(loop_factory=GrpcLoop) as runner:
        runner.run(_serve(session, places, handed, tls, engine_path, read_only=read_only))


def _tls(files: Tls, endpoints: list[Endpoint]) -> Tls | None:
    """The files for TLS; None where nobody comes by TCP. InvalidArgument for TCP without certificates."""
    if all(each.path for each in endpoints):
        return None
    if not all(files):
        raise InvalidArgument(
            "whoever comes by TCP has to show a certificate",
            hint="Give --tlscacert, --tlscert and --tlskey, as to dockerd.",
        )
    return files


def _engine(address: str, endpoints: list[Endpoint]) -> str:
    from swarmnet.cli.docker_api.listening import parse_place

    path = parse_place(address).path
    if not path:
        raise InvalidArgument(
            "the engine is one of this host: its address is a socket", hint=f"See {_ENGINE}."
        )
    if os.path.realpath(path) in {os.path.realpath(each.path) for each in endpoints if each.path}:
        raise InvalidArgument(
            f"{path} is both --listen and --engine", hint="Name another path for one of them."
        )
    return path


async def _serve(
    session: Session,
    endpoints: list[Endpoint],
    handed: Mapping[str, socket],
    tls: Tls | None,
    engine: str,
    *,
    read_only: bool,
) -> None:
    from swarmnet.cli.docker_api.engine import Engine
    from swarmnet.cli.docker_api.gateway import Gateway
    from swarmnet.cli.docker_api.listening import ReloadingContext, address_of, listening_at
    from swarmnet.cli.docker_api.server import serving

    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    context = ReloadingContext(tls) if tls is not None else None
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(session.client())
        gateway = Gateway(client, Engine(engine), session.own_run_dir, read_only, session.run_dir)
        for place in endpoints:
            listening = handed.get(place.path) or stack.enter_context(listening_at(place))
            secured = None if place.path else context
            await stack.enter_async_context(serving(gateway, listening, secured))
            click.echo(address_of(place))
        notify("READY=1")
        await ended.wait()
