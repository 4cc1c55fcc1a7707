"""`swarmnet attach`: connect a running process to a cluster-store network."""

import click

from swarmnet.api.v1 import local_pb2
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import DockerCommand


@click.command(cls=DockerCommand)
@click.argument("pid", type=click.IntRange(min=1))
@click.option("--network", "--net", required=True, metavar="NETWORK", shell_complete=names.networks,
              help="Network to connect to.")  # fmt: skip
@click.option("--name", default="", metavar="NAME", help="DNS name for others on the network.")
@click.pass_obj
def attach(session: Session, *, pid: int, network: str, name: str) -> None:
    """Connect a running process to a cluster-store network, and print its address.

    The process needs its own network namespace, as a container has. The namespace gets an additional
    interface until the process exits, and keeps its default route if it has one.

    \b
    Example:
      swarmnet attach $(docker inspect --format '{{.State.Pid}}' web) --network my-network --name web
    """
    request = local_pb2.ConnectRequest(network=network, pid=pid, name=name)
    echo(find_daemon(session.run_dir, "worker").call_endpoints(lambda stub: stub.Connect, request).address)
