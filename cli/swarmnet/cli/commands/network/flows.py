"""`swarmnet network flows`: the traffic between a network's services, with its policy verdicts."""

import time
from typing import Final

import click

from swarmnet.api.v1 import control_pb2, flows_pb2
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import ago, rfc3339
from swarmnet.cli.output.formatting import print_line
from swarmnet.cli.output.printing import Listing, Row, echo, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.network.rules.policy import format_ports

VERDICTS: Final = {
    flows_pb2.VERDICT_ALLOWED: "allowed",
    flows_pb2.VERDICT_DENIED: "denied",
    flows_pb2.VERDICT_WOULD_DENY: "would-deny",
}
FLOWS: Final = Listing(
    {
        "Source": "SOURCE",
        "Destination": "DESTINATION",
        "Port": "PORT",
        "Verdict": "VERDICT",
        "Packets": "PACKETS",
        "LastSeen": "LAST SEEN",
        "LastSeenAt": "LAST SEEN AT",
        "Kind": "KIND",
    },
    shown=("Source", "Destination", "Port", "Verdict", "Packets", "LastSeen"),
)
_FOLLOW_FORMAT: Final = (
    "{{.LastSeenAt}} {{.Source}} -> {{.Destination}} {{.Port}} {{.Verdict}} packets={{.Packets}}"
)
_PERIOD_S: Final = 1.0
service_option: Final = click.option(
    "--service",
    metavar="SERVICE",
    shell_complete=names.services,
    help="Use this service's egress flows instead of a network's flows.",
)


@click.command(cls=DockerCommand)
@click.argument("network", required=False, shell_complete=names.networks)
@service_option
@click.option("--denied", is_flag=True, help="Only list flows that no rule allowed.")
@click.option("-f", "--follow", is_flag=True, help="Print a flow again whenever it has new packets.")
@click.option("--clear", is_flag=True, help="Erase the recorded flows instead of listing them.")
@table_format_option
@click.pass_obj
def flows(
    session: Session,
    network: str | None,
    *,
    service: str | None,
    denied: bool,
    follow: bool,
    clear: bool,
    format_: str,
) -> None:
    """List the flows between the services of a network, allowed or denied.

    The network's policy must be learn or enforce. The egress flows of its services are included if their
    egress policy is.

    \b
    Example:
      swarmnet network flows --denied --follow back
    """
    if clear:
        if denied or follow or format_:
            raise click.UsageError(
                "--clear erases all flows, and lists none. Omit --denied, --follow and --format."
            )
        _clear(session, network, service)
        return
    previous = control_pb2.ListFlowsResponse()
    while True:
        current = fetch_flows(session, network, service)
        for warning in current.warnings:
            if warning not in previous.warnings:
                echo(f"Warning: {warning}", err=True)
        printed = set(map(_counted, previous.flows))
        rows = [
            flow_row(flow)
            for flow in current.flows
            if _counted(flow) not in printed and not (denied and flow.verdict == flows_pb2.VERDICT_ALLOWED)
        ]
        if not follow:
            FLOWS.print(rows, format_=format_)
            return
        lines = FLOWS.lines(rows, format_ or _FOLLOW_FORMAT, quiet=False)
        if rows:
            print_line("\n".join(lines))
        previous = current
        time.sleep(_PERIOD_S)


def _clear(session: Session, network: str | None, service: str | None) -> None:
    _require_one(network, service)
    for warning in session.manager.ClearFlows(
        control_pb2.ClearFlowsRequest(network=network or "", service=service or "")
    ).warnings:
        echo(f"Warning: {warning}", err=True)
    echo(network or service or "")


def _require_one(network: str | None, service: str | None) -> None:
    if (network is None) == (service is None):
        raise click.UsageError("Give either NETWORK or --service.", click.get_current_context())


def fetch_flows(session: Session, network: str | None, service: str | None) -> control_pb2.ListFlowsResponse:
    _require_one(network, service)
    if service is None:
        return session.manager.ListFlows(control_pb2.GetRequest(ref=network or ""))
    return session.manager.ListServiceFlows(control_pb2.GetRequest(ref=service))


def _counted(flow: flows_pb2.Flow) -> tuple[object, ...]:
    """Return a value that identifies the flow and changes with its packet count."""
    return flow.egress, flow.source, flow.destination, flow.protocol, flow.port, flow.verdict, flow.packets


def flow_row(flow: flows_pb2.Flow) -> Row:
    return {
        "Source": flow.source,
        "Destination": flow.destination,
        "Port": format_ports(flow.protocol, flow.port) or "other",
        "Verdict": VERDICTS.get(flow.verdict, "unknown"),
        "Packets": str(flow.packets),
        "LastSeen": ago(flow.last_seen),
        "LastSeenAt": rfc3339(flow.last_seen),
        "Kind": "egress" if flow.egress else "network",
    }
