"""The decision of how much of the desired state this host can have, and why it cannot have the rest.

A refusal stops what is new, and removes nothing that exists:

                 does not exist yet   exists
    network      left out             stays, and still follows its keys, peers and endpoints
    sandbox      left out             stays, with each interface that it can still have

The one exception is an encrypted network that nothing keeps from sending plaintext. Its devices are removed,
and its sandboxes are connected again when the cause has ended. A network that has yet to switch to ESP stays
plain instead, and reports an obstacle to the switch.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    network_name,
    sandbox_name,
    tunnel_name,
)
from swarmnet.core.network.datapath.egress import (
    EGRESS,
    EgressPool,
    exhausted,
    uses_open_range,
    without_address,
)
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.datapath.mtu import Framing, network_mtu
from swarmnet.core.network.datapath.xfrm import guards

NAMESPACE_LOST: Final = "its network namespace was deleted"


@dataclass(frozen=True, slots=True)
class Host:
    """The resources of this host. Each refusal is the reason why one is unavailable, or else empty."""

    underlay_mtu: int
    pool: EgressPool
    address_refusal: str = ""
    esp_refusal: str = ""
    udp_refusal: str = ""
    """Why ESP in UDP cannot be received at port 4500."""
    egress_refusal: str = ""


@dataclass(frozen=True, slots=True)
class Admission:
    """The state to lay out, and the `errors` of the networks, tunnels and sandboxes that fall short, by name.

    The kernel objects that are `held` must stay as they are. `lost` has the IDs of the sandboxes whose
    processes are in a namespace that can no longer be entered.
    """

    desired: Desired
    errors: Mapping[str, str] = field(default_factory=dict)
    held: Mapping[str, str] = field(default_factory=dict)
    lost: frozenset[str] = frozenset()


def admit(desired: Desired, host: Host, actual: Layout) -> Admission:
    """Decide what to set up and what to keep of `desired`, given that the kernel has `actual`."""
    errors: dict[str, str] = {}
    networks = []
    for network in desired.networks:
        if refusal := _network_refusal(desired, network, host, actual):
            errors[network_name(network.id)] = refusal
        if not refusal or _may_stay(desired, network, host, actual):
            networks.append(network)
        if network.encrypted and host.udp_refusal:
            unserved = (tunnel_name(network_name(network.id), e.address) for e in network.peers if e.encap)
            errors |= dict.fromkeys(unserved, host.udp_refusal)
    ids = {each.id for each in networks}
    sandboxes, lost = [], set()
    for sandbox in desired.sandboxes:
        name = sandbox_name(sandbox.id)
        if sandbox.foreign:
            sandboxes.append(_unplug(sandbox, ids, host.pool))
        elif name not in actual.sandboxes and sandbox.in_use:
            errors[name] = NAMESPACE_LOST  # a new namespace would look healthy, without the processes
            lost.add(sandbox.id)
        elif not (refusal := _sandbox_refusal(sandbox, ids, errors)):
            sandboxes.append(sandbox)
        elif name not in actual.sandboxes:
            errors[name] = refusal
        elif (remaining := sandbox.plugged_into(ids)) is sandbox:
            sandboxes.append(sandbox)
        else:  # its default route would carry the packets for the missing network in plaintext
            sandboxes.append(replace(remaining, unplugged=(), egress=False))
            errors[name] = refusal
    no_egress, held = _egress_refusals(sandboxes, host)
    kept = (
        replace(each, egress=False) if sandbox_name(each.id) in no_egress else each
        for each in sandboxes
        if each.foreign or sandbox_name(each.id) in actual.sandboxes or sandbox_name(each.id) not in no_egress
    )
    admitted = replace(desired, networks=tuple(networks), sandboxes=tuple(kept if no_egress else sandboxes))
    return Admission(admitted, no_egress | errors | _offline(desired, host), held, frozenset(lost))


def encryption_refusals(desired: Desired, host: Host, actual: Layout) -> dict[str, str]:
    """Return why this host cannot prepare to encrypt a network, by ID. Such a network is `kept_plain`."""
    preparing = (each for each in desired.networks if each.is_preparing)
    return {e.id: why for e in preparing if (why := _network_refusal(desired, e, host, actual))}


def kept_plain(desired: Desired, network_ids: Container[str]) -> Desired:
    """Return `desired` with these networks as they were before their encryption began."""
    return replace(
        desired, networks=tuple(e.forms()[-1] if e.id in network_ids else e for e in desired.networks)
    )


def mtu_obstacle(desired: Desired, network: DesiredNetwork, underlay_mtu: int) -> str:
    """Return why a network's full-size packets would be lost in ESP, or "". Only an automatic MTU adapts."""
    framing = Framing.on_worker(desired, network)
    narrowest = min([underlay_mtu, *(each.path_mtu for each in network.peers if each.path_mtu)])
    fits, least = framing.fitting_mtu(narrowest), framing.least
    if fits < least:
        return f"its paths would leave an MTU of {fits}, but tasks need {least}; raise the underlay's MTU"
    if fits < network.mtu:
        return f"its paths would leave an MTU of {fits}; run `swarmnet network update` with `--mtu 0`"
    return ""


def _network_refusal(desired: Desired, network: DesiredNetwork, host: Host, actual: Layout) -> str:
    if network.encrypted and host.esp_refusal:
        return host.esp_refusal
    if network.encrypted and desired.encap and host.udp_refusal:
        return host.udp_refusal
    if network.mtu and network_name(network.id) in actual.networks:
        network = replace(network, mtu=0)  # it can continue with an automatic MTU
    return _mtu_refusal(desired, network, host.underlay_mtu)


def _mtu_refusal(desired: Desired, network: DesiredNetwork, underlay_mtu: int) -> str:
    """Return why this node's interface is too small for a network, or "". No peer can cause a refusal."""
    alone = Framing.without_peers(desired, network)
    try:
        largest = alone.require_mtu(underlay_mtu)
    except FailedPrecondition as error:
        return str(error)
    if network.mtu <= largest:
        return ""
    advised = network_mtu(desired, replace(network, mtu=0), underlay_mtu)
    return (
        f"the network's MTU of {network.mtu} bytes does not fit: an underlay MTU of {underlay_mtu} "
        f"leaves {largest} for containers\n"
        "Raise the MTU of the interface that has the data-path address, or give the network "
        f"--opt mtu={advised} or less. In a swarm, use `swarmnet network update --mtu BYTES NETWORK`."
    )


def _may_stay(desired: Desired, network: DesiredNetwork, host: Host, actual: Layout) -> bool:
    """Report whether a refused network exists, and cannot send plaintext."""
    if network_name(network.id) not in actual.networks:
        return False
    if not (network.encrypted and host.esp_refusal):
        return True
    return all(actual.policies.get(each.id) == each for each in guards(desired, network))


def _sandbox_refusal(sandbox: DesiredSandbox, network_ids: Container[str], errors: Mapping[str, str]) -> str:
    """Return the error of a sandbox's first network that is missing, or else of its first refused one."""
    for endpoint in sandbox.endpoints:
        if endpoint.network_id not in network_ids:
            name = network_name(endpoint.network_id)
            return errors.get(name, f"{name} is not set up on this node")
    if not errors:
        return ""
    refusals = (errors.get(network_name(each.network_id)) for each in sandbox.endpoints)
    return next(filter(None, refusals), "")


def _unplug(sandbox: DesiredSandbox, network_ids: Container[str], pool: EgressPool) -> DesiredSandbox:
    """Unplug a foreign sandbox from missing networks. Their options are unknown, so it keeps its egress."""
    sandbox = sandbox.plugged_into(network_ids)
    if not sandbox.unplugged or not pool.assigned.get(sandbox_name(sandbox.id)):
        return sandbox
    return replace(sandbox, egress=True)


def _egress_refusals(sandboxes: list[DesiredSandbox], host: Host) -> tuple[dict[str, str], dict[str, str]]:
    """Return the errors of the sandboxes that get no egress address, and of what must be held, by name.

    If the pool has no address for a sandbox that has one now, the bridge and all its sandboxes are held.
    """
    pool = host.pool
    named = ((sandbox_name(each.id), each) for each in sandboxes if each.egress)
    is_opened = {name: uses_open_range(each) for name, each in named}
    refused = {}
    if host.egress_refusal:
        names = (name for name in is_opened if not (pool.subnets and name in pool.assigned))
        refused = dict.fromkeys(names, host.egress_refusal)
    if asking := [name for name in is_opened if name not in refused]:
        waiting = without_address(asking, pool, {name for name in asking if is_opened[name]})
        refused |= dict.fromkeys(waiting, str(exhausted(pool)) if waiting else "")
    if not (reason := next((refused[name] for name in refused if name in pool.assigned), "")):
        return refused, {}
    running = (name for name in is_opened if name in pool.assigned)
    return dict.fromkeys(is_opened, reason), dict.fromkeys((EGRESS, *running), reason)


def _offline(desired: Desired, host: Host) -> dict[str, str]:
    """Return the error of each network and its sandboxes while the host lacks its data path address."""
    if not host.address_refusal:
        return {}
    networks = (network_name(each.id) for each in desired.networks)
    sandboxes = (sandbox_name(each.id) for each in desired.sandboxes if each.endpoints)
    return dict.fromkeys((*networks, *sandboxes), host.address_refusal)
