"""`swarmnet run`: run a standalone command on an attachable network."""

import os
import sys
from collections.abc import Iterable
from typing import Any

import click

from swarmnet.api.v1 import control_pb2, local_pb2, types_pb2
from swarmnet.cli.commands.run_signals import SignalForwarder
from swarmnet.cli.commands.service.options import apply_collections, apply_settings, run_options
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import env_file_option, read_environment, without_dashes
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import Internal, InvalidArgument, OutcomeUnknown, Unavailable
from swarmnet.core.limits import STOP_GRACE_PERIOD_S
from swarmnet.core.orchestrator.privileges import device_warnings
from swarmnet.core.text.timestamps import seconds


def _single_network(_: click.Context, __: click.Parameter, networks: tuple[str, ...]) -> str:
    if len(networks) > 1:
        raise InvalidArgument(
            f"`run` supports only one network, but got {' and '.join(networks)}",
            hint="Use a service instead: `swarmnet service create --network A --network B IMAGE`.",
        )
    return networks[0]


@click.command(cls=DockerCommand, context_settings={"allow_interspersed_args": False})
@click.option("--network", "--net", required=True, multiple=True, callback=_single_network, metavar="NETWORK",
              shell_complete=names.networks, help="Network to connect to.")  # fmt: skip
@click.option("--name", default="", metavar="NAME", help="DNS name for others on the network.")
@env_file_option
@run_options
@click.option("--rm", is_flag=True, help="Accepted as in docker; the task is always removed.")
@click.argument("image")
@click.argument("command", nargs=-1, callback=without_dashes)
@click.pass_obj
def run(
    session: Session, /, *, network: str, name: str, image: str, command: tuple[str, ...], **given: Any
) -> None:
    """Run a command on this worker, attached to a network, and show its output.

    `run` forwards signals to the command, and exits with its status. A third Ctrl-C ends `run`, which stops
    the command. A swarm network must have been created with --attachable.

    \b
    Example:
      swarmnet run --network my-network host ping -c 3 web
    """
    spec = types_pb2.ServiceSpec(
        env=[setting for file in given["env_files"] for setting in read_environment(file)]
    )
    apply_settings(spec, given)
    if given["entrypoint"] == "":  # `docker run` then drops the image's entrypoint, unlike `docker service`
        spec.entrypoint.append("")
    apply_collections(spec, given)
    for warning in device_warnings(spec):
        echo(f"Warning: {warning}", err=True)
    if not _has_worker(session):
        request = control_pb2.AttachNetworkRequest(ref=network, image=image, command=command)
        session.manager.AttachNetwork(request)
        raise Internal(f"a manager unexpectedly accepted `run` on network {network}, which needs a worker")
    daemon = find_daemon(session.run_dir, "worker")
    attach_request = local_pb2.AttachRequest(network=network, image=image, command=command, name=name)
    if spec.ListFields():
        attach_request.spec.CopyFrom(spec)
    attach_request.run_id = os.urandom(16).hex()
    grace_s = seconds(spec.stop_grace_period) if spec.HasField("stop_grace_period") else STOP_GRACE_PERIOD_S
    with SignalForwarder(daemon, attach_request.run_id, grace_s):
        try:
            _show_and_exit(daemon.attach(attach_request))
        except (Unavailable, OutcomeUnknown) as error:
            error.hint = f"If the command has started, the worker stops it. {error.hint}".rstrip()
            raise


def _show_and_exit(events: Iterable[local_pb2.AttachEvent]) -> None:
    for event in events:
        for warning in event.warnings:
            echo(f"Warning: {warning}", err=True)
        sys.stdout.buffer.write(event.output)
        sys.stdout.buffer.flush()
        if event.message:
            echo(event.message if event.ended else f"Waiting: {event.message}", err=True)
        if event.ended:
            sys.exit(event.exit_code or (1 if event.message else 0))


def _has_worker(session: Session) -> bool:
    try:
        find_daemon(session.run_dir, "worker")
    except Unavailable:
        return False
    return True
