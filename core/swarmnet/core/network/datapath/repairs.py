"""Summaries for operators of the steps that repaired kernel state which another program changed."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from swarmnet.core.network.datapath.desired import DesiredNetwork, network_name
from swarmnet.core.network.datapath.plan import (
    Balance,
    BuildEgress,
    BuildNetwork,
    BuildSandbox,
    DropForward,
    DropPolicy,
    DropSa,
    PutFilter,
    PutForward,
    PutPolicy,
    PutSa,
    RemoveEgress,
    RemoveNetwork,
    RemoveSandbox,
    ResizeNetwork,
    ResizeSandbox,
    Step,
)

_DESCRIPTIONS: Final[Mapping[type[Step], str]] = {
    PutSa: "SA reinstalled",
    DropSa: "stray SA removed",
    PutPolicy: "policy reinstalled",
    DropPolicy: "stray policy removed",
    PutForward: "forwarding entry reinstalled",
    DropForward: "stray forwarding entry removed",
    PutFilter: "ingress filter reinstalled",
    BuildNetwork: "bridge or VXLAN device reinstalled",
    ResizeNetwork: "MTU of the network restored",
    RemoveNetwork: "stray network removed",
    BuildEgress: "egress bridge reinstalled",
    RemoveEgress: "stray egress bridge removed",
    BuildSandbox: "container reconnected",
    ResizeSandbox: "MTU of a container restored",
    RemoveSandbox: "stray container namespace removed",
    Balance: "load balancer of a container reinstalled",
}


def repairs(
    steps: Iterable[Step], of: Iterable[DesiredNetwork], policies: Iterable[str] = ()
) -> dict[str, str]:
    """Return a summary of repair steps by network ID. The key "" holds steps of none of these networks.

    `policies` are the IDs of the networks whose policy table was reinstalled.
    """
    of = list(of)
    networks = {network_name(each.id): each.id for each in of}
    ports = {each.port: each.id for each in of if each.encrypted}
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for network_id in policies:
        counts[network_id]["network policy reinstalled"] += 1
    for step in steps:
        counts[_network(step, networks, ports)][_DESCRIPTIONS[type(step)]] += 1
    return {
        network: ", ".join(f"{what}: {n}" for what, n in sorted(counts[network].items()))
        for network in counts
    }


def _network(step: Step, networks: Mapping[str, str], ports: Mapping[int, str]) -> str:
    match step:
        case PutSa() | DropSa():
            return ports.get(step.sa.port, "")
        case PutPolicy() | DropPolicy():
            return ports.get(step.policy.id.port, "")
        case BuildSandbox() | ResizeSandbox() | RemoveSandbox() | BuildEgress() | RemoveEgress() | Balance():
            return ""
        case _:
            return networks.get(step.network, "")
