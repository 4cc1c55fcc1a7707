"""`swarmnet run`: a command on an attachable network, outside of any service."""

from __future__ import annotations

import sys
from typing import Any

import click

from swarmnet.api.v1 import control_pb2, local_pb2, types_pb2
from swarmnet.cli.commands.service.options import run_options
from swarmnet.cli.commands.service.spec_changes import apply_collections, apply_settings
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.output import say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import env_file_option, read_environment, without_dashes
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import Internal, InvalidArgument, Unavailable


def _only(_: click.Context, __: click.Parameter, networks: tuple[str, ...]) -> str:
    if len(networks) > 1:
        raise InvalidArgument(
            f"a command has one network, not {' and '.join(networks)}",
            hint="A service may have several: `swarmnet service create --network A --network B IMAGE`.",
        )
    return networks[0]


@click.command(cls=Verb, context_settings={"allow_interspersed_args": False})
@click.option("--network", "--net", required=True, multiple=True, callback=_only, metavar="NETWORK",
              shell_complete=names.networks, help="The network to join.")  # fmt: skip
@click.option("--name", default="", metavar="NAME", help="Its name for others on the network.")
@env_file_option
@run_options
@click.option("--rm", is_flag=True, help="Allowed, as for docker: nothing is left of it anyway.")
@click.argument("image")
@click.argument("command", nargs=-1, callback=without_dashes)
@click.pass_obj
def run(
    session: Session, /, *, network: str, name: str, image: str, command: tuple[str, ...], **given: Any
) -> None:
    """Run a command on this worker, on an attachable network, and show what it writes.

    Its end is that of this program, and the other way round. Networks of a swarm refuse it that were not
    created with --attachable.

    \b
    Example:
      swarmnet run --network my-network host ping -c 3 web
    """
    spec = types_pb2.ServiceSpec(
        env=[setting for file in given["env_files"] for setting in read_environment(file)]
    )
    apply_settings(spec, given)
    apply_collections(spec, given)
    if not _has_worker(session):
        request = control_pb2.AttachNetworkRequest(ref=network, image=image, command=command)
        session.manager.AttachNetwork(request)
        raise Internal(f"the managers did not refuse an attachment to network {network}")
    daemon = find_daemon(session.run_dir, "worker")
    wanted = local_pb2.AttachRequest(network=network, image=image, command=command, name=name)
    if spec.ListFields():
        wanted.spec.CopyFrom(spec)
    for event in daemon.attach(wanted):
        sys.stdout.buffer.write(event.output)
        sys.stdout.buffer.flush()
        if event.message:
            say(event.message if event.ended else f"It waits: {event.message}", err=True)
        if event.ended:
            sys.exit(event.exit_code or (1 if event.message else 0))


def _has_worker(session: Session) -> bool:
    try:
        find_daemon(session.run_dir, "worker")
    except Unavailable:
        return False
    return True
