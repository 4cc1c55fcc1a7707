"""`swarmnet exec`: a command inside of a task, wherever that runs."""

from __future__ import annotations

import os
import sys

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1.execution_pb2 import ExecSpec
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.output import say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import (
    env_file_option,
    parse_environment,
    read_environment,
    without_dashes,
)
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import InvalidArgument, NotAManager, NotSupportedHere, SwarmnetError


@click.command("exec", cls=Verb, context_settings={"allow_interspersed_args": False})
@click.option("-i", "--interactive", is_flag=True, help="Pass on standard input.")
@click.option("-t", "--tty", is_flag=True, help="Give it a terminal.")
@click.option("-d", "--detach", is_flag=True, help="Do not wait until it ends.")
@click.option("-e", "--env", multiple=True, metavar="KEY[=VALUE]", help="Set an environment variable.")
@env_file_option
@click.option(
    "-u", "--user", default="", metavar="USER[:GROUP]", help="User that it runs as.  [default: the task's]"
)
@click.option(
    "-w", "--workdir", default="", metavar="PATH", help="Directory in which it starts.  [default: the task's]"
)
@click.argument("task", shell_complete=names.tasks)
@click.argument("command", nargs=-1, required=True, callback=without_dashes)
@click.pass_obj
def execute(session: Session, *, interactive: bool, tty: bool, detach: bool, env: tuple[str, ...],
            env_files: tuple[str, ...], user: str, workdir: str, task: str,
            command: tuple[str, ...]) -> None:  # fmt: skip
    """Run a command in a task, on whatever node that is.

    TASK is an ID, or a name as `swarmnet ps` has it. The command has the task's files, names, network and
    limits; its exit status is that of this program. Ctrl-C reaches it; without a terminal, a second one
    leaves it.

    \b
    Example:
      swarmnet exec -it web.1 sh
      swarmnet exec -i db.1 psql <dump.sql
    """
    if detach and (interactive or tty):
        raise InvalidArgument(
            "a detached command has no input and no terminal", hint="Leave out -d, or -i and -t."
        )
    if interactive and tty and not os.isatty(0):
        raise InvalidArgument("the input device is not a TTY", hint="Leave out -t: `swarmnet exec -i`.")
    settings = [setting for file in env_files for setting in read_environment(file)]
    spec = ExecSpec(
        ref=task,
        command=command,
        stdin=interactive,
        tty=tty,
        env=[*settings, *parse_environment(env, os.environ)],
        user=user,
        workdir=workdir,
        detach=detach,
    )
    from swarmnet.cli.commands.exec_session import talk

    try:
        status = talk(session.manager, spec)
    except (NotAManager, NotSupportedHere) as error:
        status = _as_before(session, spec, error)
    sys.exit(status)


def _as_before(session: Session, spec: ExecSpec, refusal: SwarmnetError) -> int:
    """Runs the command through 0.1.0 managers, which allow it a few seconds. `refusal` is the error of the
    newer call; it may also mean that there is no swarm."""
    if spec != ExecSpec(ref=spec.ref, command=spec.command):
        if isinstance(refusal, NotSupportedHere):
            raise refusal
        session.manager.GetCluster(control_pb2.GetClusterRequest())
        raise NotSupportedHere(
            "the managers run 0.1.0, which supports no options for commands in tasks",
            hint="Upgrade all managers.",
        )
    done = session.manager.ExecTask(control_pb2.ExecTaskRequest(ref=spec.ref, command=spec.command))
    for stream, data in ((sys.stdout, done.out), (sys.stderr, done.err)):
        stream.buffer.write(_for_terminal(data) if stream.isatty() else data)
        stream.flush()
    if done.truncated:
        say("Warning: it wrote more than is shown", err=True)
    return done.exit_code


def _for_terminal(data: bytes) -> bytes:
    """The output as `service logs` shows it: with colours, but with nothing that controls the terminal."""
    from swarmnet.cli.commands.service.logs import readable

    return b"\n".join(map(readable, data.split(b"\n")))
