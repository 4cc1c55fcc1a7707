"""`swarmnet monitor`: stream the log of a local daemon."""

import click

from swarmnet.cli.connection.daemons import Kind, find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.formatting import escape_if_terminal, print_line
from swarmnet.cli.parsing.groups import DockerCommand


@click.command(cls=DockerCommand)
@click.option("--manager", "kind", flag_value="manager", help="Select the manager if both daemons run.")
@click.option("--worker", "kind", flag_value="worker", help="Select the worker if both daemons run.")
@click.option("--no-follow", is_flag=True, help="Print the recent lines and exit.")
@click.pass_obj
def monitor(session: Session, *, kind: Kind | None, no_follow: bool) -> None:
    """Follow the log of this host's daemon.

    \b
    Example:
      swarmnet monitor --worker
    """
    for line in find_daemon(session.run_dir, kind).monitor(follow=not no_follow):
        print_line(escape_if_terminal(line))
