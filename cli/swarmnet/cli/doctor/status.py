"""`swarmnet status`: a short summary of the swarm's health."""

import time
from typing import Final

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor import store_health, swarm_health
from swarmnet.cli.doctor.findings import EXIT_DEGRADED, Finding, is_degraded, print_findings
from swarmnet.cli.output.durations import now_s, parse_duration_ns
from swarmnet.cli.output.printing import table_format_option
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import NotAManager, OutcomeUnknown, Unavailable

_POLL_INTERVAL_S: Final = 0.5
"""Polling interval. A watch would not report whether managers are reachable."""


@click.command(cls=DockerCommand)
@click.option("--wait", is_flag=True, help="Wait until the swarm is healthy.")
@click.option(
    "--wait-duration", default="5m", metavar="TIME", show_default=True, help="Maximum time to wait."
)
@table_format_option
@click.pass_obj
def status(session: Session, *, wait: bool, wait_duration: str, format_: str) -> None:
    """Show the health of the swarm: managers, workers, encryption, keys, services and certificates.

    The exit status is 0 if the swarm is healthy, 2 if it is not, and 1 if no manager responds.

    In store mode, it shows the store, its hosts and their keys as this host sees them, even if it is down.

    \b
    Example:
      swarmnet status --wait --wait-duration 1m
    """
    until = time.monotonic() + parse_duration_ns(wait_duration) / 1e9
    while True:
        try:
            findings = _findings(session, waits=wait)
            if not is_degraded(findings) or not wait or time.monotonic() > until:
                break
        except Unavailable, OutcomeUnknown:
            if not wait or time.monotonic() > until:
                raise
        time.sleep(_POLL_INTERVAL_S)
    print_findings(findings, format_)
    if is_degraded(findings):
        raise SystemExit(EXIT_DEGRADED)


def _findings(session: Session, *, waits: bool) -> list[Finding]:
    try:
        swarm = swarm_health.read(session.manager)
    except NotAManager as error:
        if not error.is_store_mode:
            raise
        return list(store_health.findings(session.manager.store_status(), now_s()))
    return [*swarm_health.findings(swarm, now_s()), *swarm_health.awaited(swarm, waits=waits)]
