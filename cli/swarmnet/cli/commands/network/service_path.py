"""`swarmnet connectivity test --service`: where on the way to a service its clients are stopped, and why."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor.findings import DEGRADED
from swarmnet.cli.output.output import Listing, Row, counted, first_few, say

WAYS: Final = Listing(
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
"""The order in which hops are to blame: the service's address and published ports lead to its tasks."""
_NAMED: Final = 3


def try_service(session: Session, name: str, ports: Sequence[int], format_: str) -> None:
    """Print what the nodes found, and why it fails if it does; SystemExit with status 2 then."""
    answer = session.manager.TestService(control.TestServiceRequest(ref=name, ports=ports))
    nodes = sorted(answer.nodes, key=lambda node: node.hostname)
    WAYS.print([_row(each) for each in nodes], format_=format_)
    silent = [each for each in nodes if each.error]
    for each in silent:
        say(f"{each.hostname} did not answer: {each.error}", err=True)
    wrong = list(causes(name, nodes))
    if not format_:
        for line in wrong:
            say(line)
        if not wrong and (told := len(nodes) - len(silent)):
            say(f"{name} answers on all ways from {counted(told, 'node')}.")
        if answer.tried < answer.tasks:
            say(f"{answer.tried} of its {answer.tasks} tasks were tried.")
    if wrong or silent:
        raise SystemExit(DEGRADED)


def causes(name: str, nodes: Iterable[health.NodeHops]) -> Iterator[str]:
    """The first hop that fails from each node, with what to do next; once for all with the same cause."""
    seen: dict[tuple[str, str], tuple[dict[str, None], dict[str, None]]] = {}
    for node in nodes:
        failed = [hop for hop in node.hops if hop.error]
        first = next((kind for kind in _CAUSES if any(hop.kind == kind for hop in failed)), None)
        for hop in (hop for hop in failed if hop.kind == first):
            hosts, ends = seen.setdefault(_described(name, hop), ({}, {}))
            hosts[node.hostname] = ends[hop.to] = None
    for (what, remedy), (hosts, ends) in seen.items():
        failure = what.replace("{}", first_few(ends, _NAMED), 1)
        yield f"From {first_few(hosts, _NAMED)}: {failure}\n  -> {remedy}"


def _described(name: str, hop: health.Hop) -> tuple[str, str]:
    """What fails, with a place for the names of the other ends; and what to do next."""
    doctor = "`swarmnet doctor` on that host."
    if hop.kind == health.HOP_KIND_NAME:
        return f"the name {{}} on network {hop.network}: {hop.error}", doctor
    if hop.kind == health.HOP_KIND_ADDRESS:
        return f"port {hop.port} of the address of {{}}: {hop.error}, though its tasks answer", doctor
    if hop.kind == health.HOP_KIND_PUBLISHED:
        remedy = f"{doctor[:-1]}, and `swarmnet service ps --no-trunc ingress`."
        return (
            f"port {hop.port} of the host, which {{}} publishes: {hop.error}, though its tasks answer",
            remedy,
        )
    if hop.refused:
        remedy = f"It has to listen on 0.0.0.0. `swarmnet service logs {name}` may say why it does not."
        return f"port {hop.port} of {{}}: refused. Nothing listens there, or only on 127.0.0.1", remedy
    remedy = f"`swarmnet connectivity test {hop.network}` tells whether packets pass between the hosts."
    return f"port {hop.port} of {{}} on network {hop.network}: {hop.error}", remedy


def _row(node: health.NodeHops) -> Row:
    return {"Node": node.hostname} | {name: _cell(node, kind) for name, kind in _COLUMNS.items()}


def _cell(node: health.NodeHops, kind: health.HopKind.ValueType) -> str:
    """How the node's tries of this kind went; empty where nothing was tried: no task of that node is on a
    network of the service."""
    tried = {hop.to: "" for hop in node.hops if hop.kind == kind}
    tried |= {hop.to: hop.error for hop in node.hops if hop.kind == kind and hop.error}
    wrong = [error for error in tried.values() if error]
    if not wrong:
        return "ok" if tried else ""
    return wrong[0] if len(tried) == 1 else f"{len(wrong)} of {len(tried)}: {wrong[0]}"
