"""The dashboard's service graphs: one for each network that records flows."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.flows_pb2 import VERDICT_ALLOWED, Flow
from swarmnet.cli.commands.network.flows import flow_row
from swarmnet.cli.dashboard.snapshot import memoized
from swarmnet.core.network.rules.policy import mode_of
from swarmnet.core.text.lists import first_few
from swarmnet.core.text.timestamps import seconds

MAX_EDGES: Final = 150
_MAX_PORTS: Final = 3


class Edge(TypedDict):
    """The flows from one service to another that have the same verdict."""

    source: str
    destination: str
    verdict: str
    ports: str
    """The ports as a phrase, such as `80/tcp, 443/tcp, 53/udp and 2 more`."""
    first_ports: list[str]
    port_count: int
    last_seen: float
    """Unix time of the last packet."""
    allowed_since: bool
    """No rule allowed these packets, but later ones to each of their ports were allowed."""
    egress: bool
    """The destination is an address or a DNS name outside the overlay networks."""


class Graph(TypedDict):
    network: str
    """The network's ID."""
    name: str
    mode: str
    edges: list[Edge]
    """Those that no rule allowed come first."""
    warnings: list[str]


@memoized
def graphs(networks: Sequence[types.Network], flows: Mapping[str, control.ListFlowsResponse]) -> list[Graph]:
    return [_graph(each, flows[each.meta.id]) for each in networks if each.meta.id in flows]


def _graph(network: types.Network, recorded: control.ListFlowsResponse) -> Graph:
    grouped = defaultdict(list)
    for flow in sorted(recorded.flows, key=lambda each: (each.source, each.destination, each.port)):
        grouped[flow.source, flow.destination, flow.verdict, flow.egress].append(flow)
    allowed_at = {_path(e): seconds(e.last_seen) for e in recorded.flows if e.verdict == VERDICT_ALLOWED}
    edges = [_edge(flows, allowed_at) for flows in grouped.values()]
    edges.sort(key=lambda edge: (edge["verdict"] == "allowed", edge["egress"]))
    warnings = list(recorded.warnings)
    if len(edges) > MAX_EDGES:
        warnings.append(f"Not all flows are drawn. Run `swarmnet network flows {network.name}`.")
    return {
        "network": network.meta.id,
        "name": network.name,
        "mode": mode_of(network.options).value,
        "edges": edges[:MAX_EDGES],
        "warnings": warnings,
    }


def _path(flow: Flow) -> tuple[object, ...]:
    return flow.source, flow.destination, flow.egress, flow.protocol, flow.port


def _edge(flows: Sequence[Flow], allowed_at: Mapping[tuple[object, ...], float]) -> Edge:
    rows = list(map(flow_row, flows))
    ports = [each["Port"] for each in rows]
    return {
        "source": flows[0].source,
        "destination": flows[0].destination,
        "verdict": rows[0]["Verdict"],
        "ports": first_few(ports, _MAX_PORTS),
        "first_ports": ports[:_MAX_PORTS],
        "port_count": len(ports),
        "last_seen": max(seconds(each.last_seen) for each in flows),
        "allowed_since": all(allowed_at.get(_path(each), 0) > seconds(each.last_seen) for each in flows),
        "egress": flows[0].egress,
    }
