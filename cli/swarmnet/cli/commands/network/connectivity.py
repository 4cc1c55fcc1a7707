"""`swarmnet connectivity test`: check reachability and MTU between tasks on different nodes."""

from typing import Final

import click

from swarmnet.api.v1 import control_pb2, health_pb2
from swarmnet.cli.commands.network.service_path import check_service_path
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor.findings import EXIT_DEGRADED
from swarmnet.cli.output.printing import Listing, Row, echo, pluralize, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.timestamps import seconds

PATHS: Final = Listing(
    {
        "Network": "NETWORK",
        "From": "FROM",
        "To": "TO",
        "Source": "SOURCE",
        "Destination": "DESTINATION",
        "MTU": "MTU",
        "RoundTrip": "ROUND TRIP",
        "Verdict": "VERDICT",
    },
    shown=("Network", "From", "To", "Source", "Destination", "MTU", "RoundTrip", "Verdict"),
)
_OK: Final = "ok"
_DENIED: Final = "not tested: no policy rule allows ICMP"


@click.group(cls=CommandGroup)
def connectivity() -> None:
    """Test connectivity between tasks."""


@connectivity.command()
@click.argument("networks", nargs=-1, metavar="[NETWORK...]", shell_complete=names.networks)
@click.option(
    "--service",
    default="",
    metavar="SERVICE",
    shell_complete=names.services,
    help="Test the path to this service.",
)
@click.option(
    "--port",
    "ports",
    multiple=True,
    type=click.IntRange(1, 65535),
    help="With --service: TCP port of the tasks.  [default: the published target ports]",
)
@table_format_option
@click.pass_obj
def test(
    session: Session, *, networks: tuple[str, ...], service: str, ports: tuple[int, ...], format_: str
) -> None:
    """Test connectivity between tasks on all pairs of nodes, on the given networks or on all.

    Sends small packets, then an MTU-sized packet that may not be fragmented. The exit status is 2 if a size
    is not answered, if there is packet loss, if a running task lacks part of its networking, or if policies
    deny all probes.

    With --service, each node tests every hop that a client uses: the DNS name, the virtual IP, each task and
    the published port. Each failure is shown with a suggested fix.

    \b
    Example:
      swarmnet connectivity test my-multi-host-network
      swarmnet connectivity test --service web
    """
    if service and networks:
        raise InvalidArgument(
            "networks can't be combined with --service",
            hint="Omit the networks: the service's networks are tested.",
        )
    if service:
        check_service_path(session, service, ports, format_)
        return
    if ports:
        raise InvalidArgument("--port needs --service", hint="Add --service SERVICE.")
    request = control_pb2.TestConnectivityRequest(networks=networks)
    answer = session.manager.TestConnectivity(request)
    rows = sorted((_row(node, each) for node in answer.nodes for each in node.reaches), key=_order)
    PATHS.print(rows, format_=format_)
    unresponsive = [each for each in answer.nodes if each.error]
    for each in unresponsive:
        echo(f"{each.hostname} did not respond: {each.error}", err=True)
    for line in answer.incomplete_tasks:
        echo(line, err=True)
    denied = sum(row["Verdict"] == _DENIED for row in rows)
    rows = [row for row in rows if row["Verdict"] != _DENIED]
    failed = sum(row["Verdict"] != _OK for row in rows)
    if not format_:
        tried = len({row["Network"] for row in rows})
        summary = f"{len(rows) - failed} of {len(rows)} paths are working, on {pluralize(tried, 'network')}."
        echo("No path was tested: policies deny all probes." if denied and not rows else summary)
        if denied:
            echo(f"To test {pluralize(denied, 'more path')}, give a service the rule SOURCE:icmp.")
    if failed or unresponsive or answer.incomplete_tasks or (denied and not rows):
        raise SystemExit(EXIT_DEGRADED)


def _order(row: Row) -> tuple[str, ...]:
    return row["Network"], row["From"], row["To"]


def _row(node: health_pb2.NodeReach, reach: health_pb2.Reach) -> Row:
    return {
        "Network": reach.network,
        "From": node.hostname,
        "To": reach.peer_hostname,
        "Source": reach.source,
        "Destination": reach.destination,
        "MTU": "" if reach.denied_by_policy else str(reach.mtu),
        "RoundTrip": f"{seconds(reach.round_trip) * 1000:.2f} ms" if reach.answered else "",
        "Verdict": verdict(reach),
    }


def verdict(reach: health_pb2.Reach) -> str:
    if reach.denied_by_policy:
        return _DENIED
    if not reach.answered:
        return "no answer: run `swarmnet status` to find the cause"
    if reach.loss_percent:
        return f"packet loss: {reach.loss_percent}% of small packets got no answer"
    if not reach.whole:
        return f"packets of {reach.mtu} bytes are lost: run `swarmnet status` to see the path MTU"
    return _OK
