"""`swarmnet attach`: a process that is there already, on a network of the cluster store."""

from __future__ import annotations

import click

from swarmnet.api.v1 import local_pb2
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.output import say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import Verb


@click.command(cls=Verb)
@click.argument("pid", type=click.IntRange(min=1))
@click.option("--network", "--net", required=True, metavar="NETWORK", shell_complete=names.networks,
              help="The network to join.")  # fmt: skip
@click.option("--name", default="", metavar="NAME", help="Its name for others on the network.")
@click.pass_obj
def attach(session: Session, *, pid: int, network: str, name: str) -> None:
    """Connect a process of this host, and all that share its network namespace, until it ends.

    For hosts with a cluster store. The process needs a network namespace of its own, as containers have; it
    gets one more interface, and keeps its default route if it has one. Prints the address.

    \b
    Example:
      swarmnet attach $(docker inspect --format '{{.State.Pid}}' web) --network my-network --name web
    """
    request = local_pb2.ConnectRequest(network=network, pid=pid, name=name)
    say(find_daemon(session.run_dir, "worker").ask(lambda stub: stub.Connect, request).address)
