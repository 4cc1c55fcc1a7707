"""Pure changes to the cluster store's table of networks: each function derives a new value from the old.

The caller writes the result by compare-and-swap and retries on conflict, so no name, index, VNI or subnet is
allocated twice. Addresses are claimed separately, with one key each.

A network is removed in two steps, so that no endpoint joins a removed network: it is marked as leaving, and
then deleted if it has no endpoints. A host that claims an address checks the mark afterwards.
"""

from collections.abc import Collection, Iterable
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.limits import ADDRESS_POOL, MAX_NETWORKS, SUBNET_PREFIX_LENGTH
from swarmnet.core.network.addressing.addresses import next_index, next_subnet
from swarmnet.core.network.addressing.networks import (
    build_network,
    check_lanes_apply,
    check_request,
    is_encrypted,
    set_index,
)
from swarmnet.core.network.kvstore.records import name_of
from swarmnet.core.text.timestamps import stamp

_MAX_FREED: Final = 256
"""A host that has missed more may write back a freed record, which then only has to be freed again."""


def check(request: control.CreateNetworkRequest, no_encryption_reason: str) -> None:
    """Raise an error if a cluster store cannot provide the requested network.

    `no_encryption_reason` is the reason that this host cannot encrypt networks, or empty if it can.
    """
    check_request(request)
    if request.ingress:
        raise InvalidArgument(
            "a network of the cluster store cannot be an ingress network",
            hint="Published ports require swarm mode: run `swarmnet swarm init`.",
        )
    if no_encryption_reason and is_encrypted(request.options, by_default=False):
        raise FailedPrecondition(
            f"network {request.name} cannot be encrypted: its keys would come from managers, and there are "
            f"none. The cluster store can keep them, but {no_encryption_reason}",
            hint="Use swarm mode (`swarmnet swarm init`), or start each swarmnet-worker with "
            "--cluster-store-keys FILE and a store that asks for client certificates.",
        )


def with_network(
    stored: shared.SharedNetworks,
    request: control.CreateNetworkRequest,
    network_id: str,
    underlay: Iterable[str],
    now: float,
    *,
    routes: Iterable[str] = (),
) -> shared.SharedNetworks:
    """Return `stored` plus a new, fully allocated network, whose subnet avoids `underlay` and `routes`.

    Raise AlreadyExists, InvalidArgument for an overlapping subnet, or ResourceExhausted.
    """
    encrypted = is_encrypted(request.options, by_default=False)
    network = build_network(request, network_id, stored.networks, encrypted=encrypted, scope="global")
    check_lanes_apply(network)
    changed = _next_revision(stored)
    used = {each.index for each in stored.networks}
    changed.last_network_index = next_index(used, stored.last_network_index, MAX_NETWORKS, "networks")
    set_index(network, changed.last_network_index)
    if not network.subnets:
        pools, length = [ADDRESS_POOL], SUBNET_PREFIX_LENGTH
        network.subnets.append(next_subnet(pools, length, stored.networks, underlay, routes))
    network.meta.version = changed.revision
    network.meta.created_at.CopyFrom(stamp(now))
    changed.networks.append(network)
    return changed


def with_leaving_mark(
    stored: shared.SharedNetworks, network: types.Network, *, leaving: bool
) -> shared.SharedNetworks | None:
    """Return `stored` with the network marked or unmarked as being removed, or None if nothing changes."""
    if (network.meta.id in stored.leaving) is leaving:
        return None
    changed = _next_revision(stored)
    if leaving:
        changed.leaving.append(network.meta.id)
    else:
        changed.leaving.remove(network.meta.id)
    return changed


def without_network(stored: shared.SharedNetworks, network: types.Network) -> shared.SharedNetworks:
    """Return a copy of `stored` without the network, which is also no longer marked as being removed."""
    changed = _next_revision(stored)
    kept = [each for each in stored.networks if each.meta.id != network.meta.id]
    del changed.networks[:], changed.leaving[:]
    changed.networks.extend(kept)
    changed.leaving.extend(each for each in stored.leaving if each != network.meta.id)
    return changed


def with_freed(stored: shared.SharedNetworks, freed: shared.SharedFreed) -> shared.SharedNetworks:
    """Return `stored` with the note that a silent host's records are deleted on purpose."""
    changed = _next_revision(stored)
    changed.freed.append(freed)
    del changed.freed[:-_MAX_FREED]
    return changed


def with_authentication(stored: shared.SharedNetworks, id_: str) -> shared.SharedNetworks | None:
    """Return `stored` with authentication switched on, or None if it already is."""
    if stored.authentication:
        return None
    changed = _next_revision(stored)
    changed.authentication = id_
    return changed


def check_empty(network: types.Network, endpoints: Collection[shared.SharedEndpoint]) -> None:
    """Raise InUse, with docker's message, if the network has endpoints."""
    if endpoints:
        names = ", ".join(sorted(map(name_of, endpoints))[:5])
        raise InUse(
            f"error while removing network: network {network.name} id {network.meta.id} has active endpoints",
            hint=f"Connected: {names}. Stop them, or run `swarmnet network disconnect {network.name} NAME`.",
        )


def find(networks: Iterable[types.Network], ref: str, *, is_exact: bool = False) -> types.Network:
    """Return the network with that name or id, or unless `is_exact` with that unique id prefix.

    Raise NotFound if there is none, or InvalidArgument if the prefix is ambiguous.
    """
    known = list(networks)
    exact = [each for each in known if ref in (each.name, each.meta.id)]
    matches = exact or [each for each in known if ref and not is_exact and each.meta.id.startswith(ref)]
    if len(matches) > 1:
        raise InvalidArgument(f"network {ref} is ambiguous", hint="Use more of the id, or the name.")
    if not matches:
        raise NotFound(f"network {ref} not found", hint="Run `swarmnet network ls` to list networks.")
    return matches[0]


def find_endpoint(
    endpoints: Iterable[shared.SharedEndpoint], network: types.Network, ref: str, host_id: str
) -> shared.SharedEndpoint:
    """Return the endpoint with that name or id, preferring one of that host, or raise FailedPrecondition."""
    named = [each for each in endpoints if ref in (name_of(each), each.task.meta.id)]
    matches = [each for each in named if each.task.node_id == host_id] or named
    hint = f"Run `swarmnet network inspect {network.name}` to list its endpoints."
    if not matches:
        raise FailedPrecondition(f"{ref} is not connected to network {network.name}", hint=hint)
    if len(matches) > 1:
        raise FailedPrecondition(
            f"several containers on network {network.name} are called {ref}", hint=f"Give an id. {hint}"
        )
    return matches[0]


def find_joinable(stored: shared.SharedNetworks, ref: str) -> types.Network:
    """Return the network that `ref` names. Raise FailedPrecondition if it is being removed."""
    network = find(stored.networks, ref)
    if network.meta.id in stored.leaving:
        raise FailedPrecondition(
            f"network {network.name} is being removed", hint="Run `swarmnet network rm` again to finish."
        )
    return network


def _next_revision(stored: shared.SharedNetworks) -> shared.SharedNetworks:
    changed = shared.SharedNetworks()
    changed.CopyFrom(stored)
    changed.revision += 1
    return changed
