"""`swarmnet monitor`: what a daemon of this host logs."""

from __future__ import annotations

import click

from swarmnet.cli.connection.daemons import Kind, find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.formatting import exact, write
from swarmnet.cli.parsing.groups import Verb


@click.command(cls=Verb)
@click.option("--manager", "kind", flag_value="manager", help="The manager, if both daemons run here.")
@click.option("--worker", "kind", flag_value="worker", help="The worker, if both daemons run here.")
@click.option("--no-follow", is_flag=True, help="Print the last lines, and leave.")
@click.pass_obj
def monitor(session: Session, *, kind: Kind | None, no_follow: bool) -> None:
    """Show what this host's daemon logs: its last lines, and then each as it comes.

    \b
    Example:
      swarmnet monitor --worker
    """
    for line in find_daemon(session.run_dir, kind).monitor(follow=not no_follow):
        write(exact(line))
