"""`swarmnet connectivity test --service`: find the hop at which connections to a service fail."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor.findings import EXIT_DEGRADED
from swarmnet.cli.output.printing import Listing, Row, echo, pluralize
from swarmnet.core.text.lists import first_few

HOPS: Final = Listing(
    {"Node": "NODE", "Name": "NAME", "Address": "ADDRESS", "Tasks": "TASKS", "Published": "PUBLISHED"},
    shown=("Node", "Name", "Address", "Tasks", "Published"),
)
_COLUMNS: Final = {
    "Name": health.HOP_KIND_NAME,
    "Address": health.HOP_KIND_ADDRESS,
    "Tasks": health.HOP_KIND_TASK,
    "Published": health.HOP_KIND_PUBLISHED,
}
_CAUSES: Final = (
    health.HOP_KIND_NAME,
    health.HOP_KIND_TASK,
    health.HOP_KIND_ADDRESS,
    health.HOP_KIND_PUBLISHED,
)
"""Order in which to blame failed hops. Virtual IPs and published ports depend on the tasks."""
_MAX_NAMES: Final = 3


def check_service_path(session: Session, name: str, ports: Sequence[int], format_: str) -> None:
    """Test the service from every node and print the results. Exit with status 2 on any failure."""
    answer = session.manager.TestService(control.TestServiceRequest(ref=name, ports=ports))
    nodes = sorted(answer.nodes, key=lambda node: node.hostname)
    HOPS.print([_row(each) for each in nodes], format_=format_)
    unresponsive = [each for each in nodes if each.error]
    for each in unresponsive:
        echo(f"{each.hostname} did not respond: {each.error}", err=True)
    for path in answer.denied:
        echo(f"Not tested from {path}.", err=True)
    for line in answer.incomplete_tasks:
        echo(line, err=True)
    failures = list(causes(name, nodes))
    has_failed = bool(failures or answer.incomplete_tasks)
    has_tried_a_port = any(hop.kind != health.HOP_KIND_NAME for node in nodes for hop in node.hops)
    all_denied = bool(answer.denied) and not has_tried_a_port and not unresponsive
    if not format_:
        for line in failures:
            echo(line)
        if all_denied:
            echo("No connection was tested: policies deny all probes. `swarmnet policy ls` lists the rules.")
        elif not has_failed and (responding := len(nodes) - len(unresponsive)):
            result = "has no fault on the tested paths" if answer.denied else "is reachable on all paths"
            echo(f"{name} {result} from {pluralize(responding, 'node')}.")
        if answer.tried < answer.tasks:
            echo(f"{answer.tried} of its {answer.tasks} tasks were tested.")
    if has_failed or unresponsive or all_denied:
        raise SystemExit(EXIT_DEGRADED)


def causes(name: str, nodes: Iterable[health.NodeHops]) -> Iterator[str]:
    """Yield a message and a fix for the first failing hop of each node, grouping nodes by cause."""
    seen: dict[tuple[str, str], tuple[dict[str, None], dict[str, None]]] = {}
    for node in nodes:
        failed = [hop for hop in node.hops if hop.error]
        first = next((kind for kind in _CAUSES if any(hop.kind == kind for hop in failed)), None)
        for hop in (hop for hop in failed if hop.kind == first):
            hosts, ends = seen.setdefault(_describe_failure(name, hop), ({}, {}))
            hosts[node.hostname] = ends[hop.to] = None
    for (what, remedy), (hosts, ends) in seen.items():
        failure = what.replace("{}", first_few(ends, _MAX_NAMES), 1)
        yield f"From {first_few(hosts, _MAX_NAMES)}: {failure}\n  -> {remedy}"


def _describe_failure(name: str, hop: health.Hop) -> tuple[str, str]:
    """Return the error message for a failed hop, with `{}` for the destinations, and a suggested fix."""
    doctor = "Run `swarmnet doctor` on that host."
    if hop.kind == health.HOP_KIND_NAME:
        return f"cannot resolve {{}} on network {hop.network}: {hop.error}", doctor
    if hop.kind == health.HOP_KIND_ADDRESS:
        return f"port {hop.port} on the virtual IP of {{}}: {hop.error}, although its tasks respond", doctor
    if hop.kind == health.HOP_KIND_PUBLISHED:
        remedy = f"{doctor[:-1]}, and `swarmnet service ps --no-trunc ingress`."
        return (
            f"host port {hop.port}, published by {{}}: {hop.error}, although its tasks respond",
            remedy,
        )
    if hop.refused:
        remedy = f"The task must listen on 0.0.0.0. Check `swarmnet service logs {name}`."
        return f"port {hop.port} of {{}}: refused. Nothing listens there, or only on 127.0.0.1", remedy
    remedy = f"Run `swarmnet connectivity test {hop.network}` to check the network between the hosts."
    return f"port {hop.port} of {{}} on network {hop.network}: {hop.error}", remedy


def _row(node: health.NodeHops) -> Row:
    return {"Node": node.hostname} | {name: _cell(node, kind) for name, kind in _COLUMNS.items()}


def _cell(node: health.NodeHops, kind: health.HopKind.ValueType) -> str:
    """Return the table cell that summarizes a node's hops of one kind.

    The cell is empty if nothing was tested, because the node has no task on the service's networks.
    """
    tried = {hop.to: "" for hop in node.hops if hop.kind == kind}
    tried |= {hop.to: hop.error for hop in node.hops if hop.kind == kind and hop.error}
    failures = [error for error in tried.values() if error]
    if not failures:
        return "ok" if tried else ""
    return failures[0] if len(tried) == 1 else f"{len(failures)} of {len(tried)}: {failures[0]}"
