"""What a hand undid in the kernel, told of the steps that mend it."""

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

_WORDS: Final[Mapping[type[Step], str]] = {
    PutSa: "SA put back",
    DropSa: "stray SA removed",
    PutPolicy: "policy put back",
    DropPolicy: "stray policy removed",
    PutForward: "forwarding entry put back",
    DropForward: "stray forwarding entry removed",
    PutFilter: "ingress filter reinstalled",
    BuildNetwork: "bridge or VXLAN device put back",
    ResizeNetwork: "MTU of the network set again",
    RemoveNetwork: "stray network removed",
    BuildEgress: "way out put back",
    RemoveEgress: "stray way out removed",
    BuildSandbox: "task connected again",
    ResizeSandbox: "MTU of a task set again",
    RemoveSandbox: "stray task namespace removed",
    Balance: "virtual addresses of a task put back",
}


def repairs(steps: Iterable[Step], of: Iterable[DesiredNetwork]) -> dict[str, str]:
    """What was repaired, in words, by network id; "" has what belongs to none of these networks."""
    of = list(of)
    networks = {network_name(each.id): each.id for each in of}
    ports = {each.port: each.id for each in of if each.encrypted}
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for step in steps:
        counts[_network(step, networks, ports)][_WORDS[type(step)]] += 1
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
