"""Changes of the networks that hosts without managers share: a new value out of the one that was read.

The caller writes it by compare-and-swap, and begins again if somebody else was faster. So no name, index, VNI
or subnet is given out twice. Addresses are claims of their own, one key each.

A network is removed in two steps, so that nobody joins one that is gone: it is marked as leaving, and taken
out if it has no endpoints then. Whoever claims an address looks at the mark afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.limits import ADDRESS_POOL, MAX_NETWORKS, SUBNET_PREFIX_LENGTH
from swarmnet.core.network.addresses import next_index, next_subnet
from swarmnet.core.network.networks import check_request, give_numbers, is_encrypted, requested
from swarmnet.core.text.timestamps import stamp


def check(request: control.CreateNetworkRequest, why_plain: str) -> None:
    """Refuse what no network of a cluster store can be. `why_plain`: why it cannot be encrypted; or empty."""
    check_request(request)
    if request.ingress:
        raise InvalidArgument(
            "a network of the cluster store cannot be the routing mesh's",
            hint="Published ports are of swarm mode: `swarmnet swarm init`.",
        )
    if why_plain and is_encrypted(request.options, by_default=False):
        raise FailedPrecondition(
            f"network {request.name} cannot be encrypted: its keys would come from managers, and there are "
            f"none. The cluster store can keep them, but {why_plain}",
            hint="Use swarm mode (`swarmnet swarm init`), or start each swarmnet-worker with "
            "--cluster-store-keys FILE and a store that asks for client certificates.",
        )


def with_network(
    stored: shared.SharedNetworks,
    request: control.CreateNetworkRequest,
    network_id: str,
    underlay: Iterable[str],
    now: float,
) -> shared.SharedNetworks:
    """The networks with the new one, which is complete; `underlay`: addresses that its subnet must not hold.

    AlreadyExists, InvalidArgument for a subnet that overlaps, ResourceExhausted.
    """
    encrypted = is_encrypted(request.options, by_default=False)
    network = requested(request, network_id, stored.networks, encrypted=encrypted, scope="global")
    changed = _next(stored)
    used = {each.index for each in stored.networks}
    changed.last_network_index = next_index(used, stored.last_network_index, MAX_NETWORKS, "networks")
    give_numbers(network, changed.last_network_index)
    if not network.subnets:
        pools, length = [ADDRESS_POOL], SUBNET_PREFIX_LENGTH
        network.subnets.append(next_subnet(pools, length, stored.networks, underlay))
    network.meta.version = changed.revision
    network.meta.created_at.CopyFrom(stamp(now))
    changed.networks.append(network)
    return changed


def marked(
    stored: shared.SharedNetworks, network: types.Network, *, leaving: bool
) -> shared.SharedNetworks | None:
    """The network with the mark, or without it; None if nothing changes."""
    if (network.meta.id in stored.leaving) is leaving:
        return None
    changed = _next(stored)
    if leaving:
        changed.leaving.append(network.meta.id)
    else:
        changed.leaving.remove(network.meta.id)
    return changed


def without(stored: shared.SharedNetworks, network: types.Network) -> shared.SharedNetworks:
    """The networks that are left when one that was marked is removed."""
    changed = _next(stored)
    kept = [each for each in stored.networks if each.meta.id != network.meta.id]
    del changed.networks[:], changed.leaving[:]
    changed.networks.extend(kept)
    changed.leaving.extend(each for each in stored.leaving if each != network.meta.id)
    return changed


def check_empty(network: types.Network, endpoints: Mapping[str, shared.SharedEndpoint]) -> None:
    """InUse, with docker's words, while something is on it."""
    if endpoints:
        names = ", ".join(sorted(each.name for each in endpoints.values())[:5])
        raise InUse(
            f"error while removing network: network {network.name} id {network.meta.id} has active endpoints",
            hint=f"On it: {names}. End them, or `swarmnet network disconnect {network.name} NAME`.",
        )


def find(networks: Iterable[types.Network], ref: str) -> types.Network:
    """The network with that name or id, or whose id alone begins so. NotFound, InvalidArgument."""
    known = list(networks)
    exact = [each for each in known if ref in (each.name, each.meta.id)]
    matches = exact or [each for each in known if ref and each.meta.id.startswith(ref)]
    if len(matches) > 1:
        raise InvalidArgument(f"network {ref} is ambiguous", hint="Use more of the id, or the name.")
    if not matches:
        raise NotFound(f"network {ref} not found", hint="`swarmnet network ls` shows those that there are.")
    return matches[0]


def joinable(stored: shared.SharedNetworks, ref: str) -> types.Network:
    """The network, unless it is being removed."""
    network = find(stored.networks, ref)
    if network.meta.id in stored.leaving:
        raise FailedPrecondition(
            f"network {network.name} is being removed", hint="`swarmnet network rm` again finishes that."
        )
    return network


def _next(stored: shared.SharedNetworks) -> shared.SharedNetworks:
    changed = shared.SharedNetworks()
    changed.CopyFrom(stored)
    changed.revision += 1
    return changed
