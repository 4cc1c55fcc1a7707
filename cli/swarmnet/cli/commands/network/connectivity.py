"""`swarmnet connectivity test`: whether tasks reach those of other nodes, with packets of any size."""

from __future__ import annotations

from typing import Final

import click

from swarmnet.api.v1 import control_pb2, health_pb2
from swarmnet.cli.commands.network.service_path import try_service
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor.findings import DEGRADED
from swarmnet.cli.output.output import Listing, Row, counted, say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import Noun
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.timestamps import seconds

REACHES: Final = Listing(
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
_WELL: Final = "ok"


@click.group(cls=Noun)
def connectivity() -> None:
    """Try whether tasks reach each other."""


@connectivity.command()
@click.argument("networks", nargs=-1, metavar="[NETWORK...]", shell_complete=names.networks)
@click.option(
    "--service",
    default="",
    metavar="SERVICE",
    shell_complete=names.services,
    help="Try the way to this service.",
)
@click.option(
    "--port",
    "ports",
    multiple=True,
    type=click.IntRange(1, 65535),
    help="With --service: TCP port of its tasks.  [default: those that it publishes]",
)
@click.option("--format", "format_", default="", metavar="FORMAT", help="json, table, or a template.")
@click.pass_obj
def test(
    session: Session, *, networks: tuple[str, ...], service: str, ports: tuple[int, ...], format_: str
) -> None:
    """Send packets between all nodes on all networks, or on those named, from task to task.

    A small packet first, then one as large as the network's MTU that may not be fragmented. Exit status 2 if
    one of them is not answered.

    With --service each node tries the whole way to it, as its clients take it: the name, the service's
    address, each task, and the published port of the host. What fails is told with what to do next.

    \b
    Example:
      swarmnet connectivity test my-multi-host-network
      swarmnet connectivity test --service web
    """
    if service and networks:
        raise InvalidArgument(
            "networks can't be combined with --service",
            hint="Leave them out: the service's own are tried.",
        )
    if service:
        try_service(session, service, ports, format_)
        return
    if ports:
        raise InvalidArgument("--port needs --service", hint="Say whose port it is: --service web.")
    request = control_pb2.TestConnectivityRequest(networks=networks)
    answer = session.manager.TestConnectivity(request)
    rows = sorted((_row(node, each) for node in answer.nodes for each in node.reaches), key=_order)
    REACHES.print(rows, format_=format_)
    silent = [each for each in answer.nodes if each.error]
    for each in silent:
        say(f"{each.hostname} did not answer: {each.error}", err=True)
    wrong = sum(row["Verdict"] != _WELL for row in rows)
    if not format_:
        tried = len({row["Network"] for row in rows})
        say(f"{len(rows) - wrong} of {len(rows)} ways are open, on {counted(tried, 'network')}.")
    if wrong or silent:
        raise SystemExit(DEGRADED)


def _order(row: Row) -> tuple[str, ...]:
    return row["Network"], row["From"], row["To"]


def _row(node: health_pb2.NodeReach, reach: health_pb2.Reach) -> Row:
    return {
        "Network": reach.network,
        "From": node.hostname,
        "To": reach.peer_hostname,
        "Source": reach.source,
        "Destination": reach.destination,
        "MTU": str(reach.mtu),
        "RoundTrip": f"{seconds(reach.round_trip) * 1000:.2f} ms" if reach.answered else "",
        "Verdict": verdict(reach),
    }


def verdict(reach: health_pb2.Reach) -> str:
    if not reach.answered:
        return "no answer: `swarmnet doctor` on both hosts"
    if not reach.whole:
        return f"packets of {reach.mtu} bytes are lost: `swarmnet events --filter event=path` tells what fits"
    return _WELL
