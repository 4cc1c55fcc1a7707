"""`swarmnet dashboard`: serve the web dashboard."""

import asyncio
import gc
import secrets
import threading
from typing import Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.connection.session import Session
from swarmnet.cli.dashboard.reader import Reader
from swarmnet.cli.dashboard.server import ADDRESS, Server
from swarmnet.cli.dashboard.stream import Stream
from swarmnet.cli.dashboard.tail import Tail
from swarmnet.cli.lab.outside import has_own_kernel, is_lab, outside
from swarmnet.cli.lab.port_forwarding import publish
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.secret import SecretBytes
from swarmnet.host.aio.grpc_loop import GrpcLoop

PORT: Final = 8377
_FROM_A_LAB: Final = "Open this address in a browser on the machine that runs the lab."


@click.command(cls=DockerCommand)
@click.option("--port", type=click.IntRange(0, 65535), default=PORT, show_default=True, metavar="PORT",
              help="Loopback port to listen on; 0 picks a free one.")  # fmt: skip
@click.pass_obj
def dashboard(session: Session, port: int) -> None:
    """Serve a live web dashboard of services, nodes, tunnels, keys, gossip and Raft.

    Prints a URL and runs until Ctrl-C. The dashboard is read-only. Anyone who has the URL and can reach the
    port can view it.

    \b
    Example:
      swarmnet dashboard
      ssh -t -L 8377:127.0.0.1:8377 m1 swarmnet dashboard    # from another machine
    """
    session.manager.GetRaftStatus(control_pb2.GetRaftStatusRequest())  # fail early if no manager is reachable
    gc.set_threshold(2_000)  # the entry point's threshold suits short commands
    with asyncio.Runner(loop_factory=GrpcLoop) as runner:
        runner.run(_serve(session, port))


async def _serve(session: Session, port: int) -> None:
    loop, token = asyncio.get_running_loop(), secrets.token_urlsafe(24)
    async with session.client() as client:
        stream = Stream(lambda has_viewers: loop.call_soon_threadsafe(reader.watched, has_viewers))
        reader = Reader(client, stream.show)

        def tail(task: str) -> Tail | None:
            return asyncio.run_coroutine_threadsafe(reader.tail(task), loop).result()

        with outside():
            http_server = Server(0 if has_own_kernel() else port, SecretBytes(token.encode()), stream, tail)
        with http_server as server:
            threading.Thread(target=server.serve_forever, name="dashboard", daemon=True).start()
            public_port = publish(server.server_port, port) if has_own_kernel() else server.server_port
            click.echo(f"http://{ADDRESS}:{public_port}/#{token}")
            if is_lab():
                echo(_FROM_A_LAB, err=True)
            try:
                await reader.run()
            finally:
                server.shutdown()
