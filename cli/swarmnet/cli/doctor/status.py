"""`swarmnet status`: whether the swarm is well, in six lines."""

from __future__ import annotations

import time
from typing import Final

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor import swarm_health
from swarmnet.cli.doctor.findings import DEGRADED, Finding, degraded, print_findings
from swarmnet.cli.output.durations import now_s, parse_duration_ns
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import OutcomeUnknown, Unavailable

_AGAIN_S: Final = 0.5
"""The pause between two looks: a watch would not tell whether a manager can be reached."""


@click.command(cls=Verb)
@click.option("--wait", is_flag=True, help="Wait until all is well.")
@click.option(
    "--wait-duration", default="5m", metavar="TIME", show_default=True, help="Wait so long at most."
)
@click.option("--format", "format_", default="", metavar="FORMAT", help="json, table, or a template.")
@click.pass_obj
def status(session: Session, *, wait: bool, wait_duration: str, format_: str) -> None:
    """Tell whether the swarm is well: managers, workers, encryption, keys, services, certificates.

    Exit status 0 if it is, 2 if something is not, 1 if nobody answers.

    \b
    Example:
      swarmnet status --wait --wait-duration 1m
    """
    until = time.monotonic() + parse_duration_ns(wait_duration) / 1e9
    while True:
        try:
            findings: list[Finding] = list(swarm_health.findings(swarm_health.read(session.manager), now_s()))
            if not degraded(findings) or not wait or time.monotonic() > until:
                break
        except (Unavailable, OutcomeUnknown):
            if not wait or time.monotonic() > until:
                raise
        time.sleep(_AGAIN_S)
    print_findings(findings, format_)
    if degraded(findings):
        raise SystemExit(DEGRADED)
