"""`swarmnet swarm unlock` and `unlock-key`: manager autolock."""

import sys
from collections.abc import Sequence

import click

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.cli.commands.swarm.key_files import read_key
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.groups import DockerCommand

autolock_option = click.option("--autolock", type=bool, is_flag=False, flag_value=True, default=None,
                               metavar="[true|false]",
                               help="Require an unlock key after a manager restarts.")  # fmt: skip


@click.command(cls=DockerCommand)
@click.pass_obj
def unlock(session: Session) -> None:
    """Unlock this host's manager after a restart.

    The key is prompted for on a terminal, and otherwise read from stdin. It is not an argument, because other
    users can read command lines.

    \b
    Example:
      swarmnet swarm unlock
    """
    request = local_pb2.UnlockRequest(unlock_key=_read_key())
    find_daemon(session.run_dir, "manager").call(lambda daemon: daemon.Unlock, request)


def _read_key() -> str:
    if sys.stdin.isatty():
        return str(click.prompt("Please enter unlock key", hide_input=True, err=True)).strip()
    return read_key(sys.stdin.buffer, "SWMKEY")


@click.command("unlock-key", cls=DockerCommand)
@click.option("--rotate", is_flag=True, help="Rotate the unlock key.")
@click.option("-q", "--quiet", is_flag=True, help="Only display the key.")
@click.pass_obj
def unlock_key(session: Session, rotate: bool, quiet: bool) -> None:
    """Display or rotate the unlock key.

    A manager that is down during the rotation needs the old key when it returns.

    \b
    Example:
      swarmnet swarm unlock-key --rotate
    """
    if rotate:
        request = control_pb2.UpdateClusterRequest(rotate_unlock_key=True)
        session.manager.UpdateCluster(request)
        warn_of_earlier_backups()
    answer = fetch_unlock_key(session)
    if quiet:
        echo(answer.unlock_key)
        return
    if rotate:
        echo("Successfully rotated manager unlock key.\n")
    print_unlock_key(answer)


def warn_of_earlier_backups() -> None:
    echo(
        "Run `swarmnet swarm backup` again. An earlier backup restores the autolock setting and the unlock "
        "key of its time.",
        err=True,
    )


def fetch_unlock_key(session: Session) -> control_pb2.GetUnlockKeyResponse:
    request = control_pb2.GetUnlockKeyRequest()
    return session.manager.GetUnlockKey(request)


def print_unlock_key(answer: control_pb2.GetUnlockKeyResponse) -> None:
    """Print the unlock key with docker's instructions, and list the managers that do not use it yet."""
    echo(
        "To unlock a swarm manager after it restarts, run the `swarmnet swarm unlock`\n"
        f"command and provide the following key:\n\n    {answer.unlock_key}\n\n"
        "Remember to store this key in a password manager, since without it you\n"
        "will not be able to restart the manager."
    )
    _print_behind(answer.behind)


def _print_behind(managers: Sequence[str]) -> None:
    if managers:
        echo(
            f"\nNot updated yet: {', '.join(sorted(managers))}. They keep their previous lock setting until\n"
            "`swarmnet node ls --format '{{.Hostname}} {{.Lock}}'` shows them as current."
        )
