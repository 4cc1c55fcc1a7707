"""`swarmnet doctor`: diagnose this host and the swarm, and suggest fixes."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor import host_checks, leftovers, store_health, swarm_health
from swarmnet.cli.doctor.findings import EXIT_DEGRADED, Finding, is_degraded, print_findings
from swarmnet.cli.output.durations import now_s
from swarmnet.cli.output.printing import table_format_option
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import FailedPrecondition, NotAManager, SwarmLocked, Unavailable

STATE_DIR = "/var/lib/swarmnet"


@click.command(cls=DockerCommand)
@click.option("--host-only", is_flag=True, help="Only check this host, not the swarm.")
@table_format_option
@click.pass_obj
def doctor(session: Session, *, host_only: bool, format_: str) -> None:
    """Diagnose problems with this host and, if it can be reached, with the swarm or the store's cluster.

    Tests the kernel's tunnels and encryption, capabilities, ports, MTU, clocks, disks, certificates and
    gossip. The exit status is 0 if all checks pass, and 2 otherwise.

    \b
    Example:
      swarmnet doctor
    """
    findings = list(host_checks.host_findings(session.run_dir, STATE_DIR))
    findings += leftovers.on_host(Path(session.run_dir), Path(STATE_DIR))
    if not host_only:
        findings += _swarm(session)
    if any(each.subject == "encryption" and each.state == "ok" for each in findings):
        # The swarm has all the ESP that its networks need, so this host's lack of it is only a hint.
        findings = [replace(each, state="ok") if each.subject == "ESP" else each for each in findings]
    print_findings(findings, format_)
    if is_degraded(findings):
        raise SystemExit(EXIT_DEGRADED)


def _swarm(session: Session) -> Iterator[Finding]:
    try:
        swarm = swarm_health.read(session.manager)
    except SwarmLocked as error:
        yield Finding("swarm", "this manager is locked", "problem", error.hint or "`swarmnet swarm unlock`")
        return
    except (FailedPrecondition, Unavailable) as error:
        if isinstance(error, NotAManager) and error.is_store_mode:
            yield from _cluster_store(session)
        elif isinstance(error, NotAManager):
            yield Finding("swarm", "not checked: this host is not a manager")
        else:
            yield Finding("swarm", f"not checked: {error.message}", "ok")
        return
    yield from swarm_health.findings(swarm, now_s())
    if swarm.raft.leader_id:
        yield swarm_health.versions(swarm)
        yield from leftovers.in_swarm(session.manager, swarm.nodes)
        yield swarm_health.egress(swarm)
        yield swarm_health.key_exchange(swarm)
        request = control_pb2.GetHealthRequest()
        health = session.manager.GetHealth(request)
        yield from swarm_health.host_findings(health)


def _cluster_store(session: Session) -> Iterator[Finding]:
    try:
        yield from store_health.cluster_findings(session.manager.store_status(), now_s())
    except (FailedPrecondition, Unavailable) as error:
        yield Finding("hosts", f"not checked: {error.message}", "ok")
