"""What the kernel really has of what was wanted: the worker's acknowledgement to the managers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, network_name
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.datapath.xfrm import (
    SaId,
    guards,
    inbound_id,
    outbound_id,
    peer_policy,
)
from swarmnet.core.network.keys.derivation import spi


@dataclass(frozen=True, slots=True)
class NetworkReport:
    """`installed`: epochs whose SAs are all there; `sending`: the epoch of all policies, 0 if they differ.

    `error` is empty if all is as wanted. `exhausted`: the current epoch's key should not be used any longer.
    """

    installed: tuple[int, ...] = ()
    sending: int = 0
    error: str = ""
    exhausted: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """What became of each desired network; why a task is not connected, for each such task; and what a hand
    had undone, by network ("": of none). `unpublished`: why a task's ports are not, though it is connected.
    `egress`: for each task with a way out its addresses there, at which its host reaches it. `shadowed`: for
    subnets of networks that overlap a route of this host, that route."""

    networks: dict[str, NetworkReport] = field(default_factory=dict)
    sandboxes: dict[str, str] = field(default_factory=dict)
    repairs: dict[str, str] = field(default_factory=dict)
    unpublished: Mapping[str, str] = field(default_factory=dict)
    egress: dict[str, tuple[str, ...]] = field(default_factory=dict)
    shadowed: Mapping[str, str] = field(default_factory=dict)


def installed(desired: Desired, network: DesiredNetwork, wanted: Layout, actual: Layout) -> tuple[int, ...]:
    """The epochs that can be received and sent with, for each peer; all live ones on a plain network."""
    if network_name(network.id) not in actual.networks:
        return ()
    if not network.encrypted:
        return network.epochs.numbers()
    if any(actual.policies.get(guard.id) != guard for guard in guards(desired, network)):
        return ()

    def there(id_: SaId) -> bool:
        return id_ in wanted.sas and actual.sas.get(id_) == wanted.sas[id_]

    return tuple(
        number
        for number in network.epochs.numbers()
        if all(
            there(inbound_id(desired, network, peer, number))
            and there(outbound_id(desired, network, peer, number))
            for peer in network.peers
        )
    )


def sending(desired: Desired, network: DesiredNetwork, actual: Layout, received: tuple[int, ...]) -> int:
    """The epoch that packets to every peer leave with; without peers, the current one."""
    current = network.epochs.current
    if current is None or current.number not in received:
        return 0
    if not network.encrypted:
        return current.number
    used = set()
    for peer in network.peers:
        policy = peer_policy(desired, network, peer)
        used.add(actual.policies[policy.id].spi if policy and policy.id in actual.policies else 0)
    by_spi = {spi(network.index, desired.node_index, number): number for number in received}
    return by_spi.get(used.pop(), 0) if len(used) == 1 else (0 if used else current.number)


def report(
    desired: Desired,
    wanted: Layout,
    actual: Layout,
    failures: Mapping[str, str],
    exhausted: frozenset[str],
) -> dict[str, NetworkReport]:
    """The reports by network id. `failures` goes by namespace names, `exhausted` by network ids."""
    reports = {}
    for network in desired.networks:
        received = installed(desired, network, wanted, actual)
        reports[network.id] = NetworkReport(
            received,
            sending(desired, network, actual, received),
            failures.get(network_name(network.id), ""),
            network.id in exhausted,
        )
    return reports


def all_failed(desired: Desired, reason: str) -> Report:
    """The report when everything has failed for one reason."""
    return Report(
        {each.id: NetworkReport(error=reason) for each in desired.networks},
        {each.id: reason for each in desired.sandboxes if each.endpoints or each.egress},
    )
