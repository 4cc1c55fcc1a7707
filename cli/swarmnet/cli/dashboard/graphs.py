"""The dashboard's service graphs: one for each network that records flows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.flows import flow_row
from swarmnet.cli.dashboard.snapshot import memoized
from swarmnet.core.network.rules.policy import mode_of
from swarmnet.core.text.lists import first_few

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
    ports = defaultdict(list)
    for flow in sorted(recorded.flows, key=lambda each: (each.source, each.destination, each.port)):
        row = flow_row(flow)
        ports[flow.source, flow.destination, row["Verdict"], flow.egress].append(row["Port"])
    edges = [
        Edge(
            source=source,
            destination=destination,
            verdict=verdict,
            ports=first_few(listed, _MAX_PORTS),
            first_ports=listed[:_MAX_PORTS],
            port_count=len(listed),
            egress=egress,
        )
        for (source, destination, verdict, egress), listed in ports.items()
    ]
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
