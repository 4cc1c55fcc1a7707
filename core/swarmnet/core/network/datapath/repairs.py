"""Summaries for operators of the steps that repaired kernel state which another program changed."""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from typing import Final

from swarmnet.core.network.datapath.desired import DesiredNetwork, network_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.datapath.plan import (
    Balance,
    BindNetwork,
    BuildEgress,
    BuildNetwork,
    BuildSandbox,
    ChangeTunnels,
    DropForward,
    DropPolicy,
    DropSa,
    MoveSa,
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
    MoveSa: "UDP port of an SA restored",
    DropSa: "stray SA removed",
    PutPolicy: "policy reinstalled",
    DropPolicy: "stray policy removed",
    PutForward: "forwarding entry reinstalled",
    DropForward: "stray forwarding entry removed",
    PutFilter: "ingress filter reinstalled",
    BuildNetwork: "bridge or VXLAN device reinstalled",
    ChangeTunnels: "second VXLAN device reinstalled or removed",
    BindNetwork: "binding of addresses to nodes restored",
    ResizeNetwork: "MTU of the network restored",
    RemoveNetwork: "stray network removed",
    BuildEgress: "egress bridge reinstalled",
    RemoveEgress: "stray egress bridge removed",
    BuildSandbox: "container reconnected",
    ResizeSandbox: "MTU of a container restored",
    RemoveSandbox: "stray container namespace removed",
    Balance: "load balancer of a container reinstalled",
}


class Repairs:
    """The drift that was found and is not reported yet, by the name of its network or sandbox."""

    def __init__(self) -> None:
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)

    def add(self, owner: str, what: str) -> None:
        self._counts[owner][what] += 1

    def add_steps(
        self,
        drift: Iterable[Step],
        planned: Iterable[Step],
        owners: Mapping[int, str],
        failed: Container[str],
    ) -> None:
        """Record the steps that lead back to the previous layout, if similar ones are still `planned`.

        `owners` maps UDP ports to network names. What had `failed` never reached that layout.
        """
        needed = {(owner_of(step, owners), type(step)) for step in planned}
        for (owner, kind), count in Counter((owner_of(step, owners), type(step)) for step in drift).items():
            if (owner, kind) in needed and owner not in failed:
                self._counts[owner] |= Counter({_DESCRIPTIONS[kind]: count})  # a retry finds the same drift

    def take(self, networks: Iterable[DesiredNetwork], failed: Container[str] = ()) -> dict[str, str]:
        """Return and forget the repairs, as a summary by network ID, or "" for those of no network.

        Those of a network or sandbox that has `failed` are kept until it works.
        """
        ids = {network_name(each.id): each.id for each in networks}
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for owner in [each for each in self._counts if each not in failed]:
            counts[ids.get(owner, "")] += self._counts.pop(owner)
        return {
            id_: ", ".join(f"{what}: {n}" for what, n in sorted(of.items())) for id_, of in counts.items()
        }


def owner_of(step: Step, owners: Mapping[int, str]) -> str:
    """Return the name of the network or sandbox that a step changes. `owners` maps UDP ports to networks."""
    match step:
        case PutSa() | MoveSa() | DropSa():
            return owners.get(step.sa.port, "")
        case PutPolicy() | DropPolicy():
            return owners.get(step.policy.port, "")
        case BuildSandbox() | ResizeSandbox() | RemoveSandbox() | Balance():
            return step.sandbox
        case BuildEgress() | RemoveEgress():
            return EGRESS
        case _:
            return step.network


def leave_alone(
    steps: list[Step], wanted: Layout, errors: Mapping[str, str]
) -> tuple[list[Step], dict[str, str]]:
    """Omit the steps for the networks and sandboxes that have `errors`, and for those networks' sandboxes.

    Removals, SAs and policies go ahead. Return the remaining steps, and the errors of all that is omitted.
    """
    if not errors:
        return steps, {}
    omitted = {
        name: errors[each.network]
        for name, interfaces in wanted.sandboxes.items()
        for each in interfaces
        if each.network in errors
    } | dict(errors)
    removals = RemoveNetwork, RemoveSandbox
    return [
        each for each in steps if isinstance(each, removals) or owner_of(each, {}) not in omitted
    ], omitted
