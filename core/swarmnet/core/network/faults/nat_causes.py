"""The recognition of NAT as the cause of a blocked path, and the remedy."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.addressing.host_routes import reported_routes

USE_VPN: Final = "connect the hosts by a VPN: see docs/underlay.md#wireguard"
_NO_RELAYS: Final = f"If the router cannot forward ports, {USE_VPN}."


class NatCause(NamedTuple):
    """The words that end a blocked path's message, and the `fix` that replaces the firewall's."""

    reason: str
    fix: str


class NatCauses:
    """The `workers` that are behind NAT, by their public address."""

    def __init__(self, workers: Iterable[types.Node]) -> None:
        self._behind = defaultdict[str, list[str]](list)
        for each in workers:
            if public := _public_address(each):
                self._behind[public].append(each.hostname)

    def of(self, blocked: types.NodeCondition, node: types.Node, peer: types.Node | None) -> NatCause | None:
        """Return how NAT explains that the peer's packets do not reach `node`, or None if it does not."""
        ends = (node,) if peer is None else (node, peer)
        if blocked.kind == types.CONDITION_KIND_ESP_IN_UDP:
            fix = "Most routers need that. With one-to-one NAT, allow IP protocol 50 to save CPU."
            return next(
                (NatCause(f"{e.hostname} is behind NAT", fix) for e in ends if e.data_path_translated), None
            )
        if blocked.kind != types.CONDITION_KIND_BLOCKED:
            return None
        if peer is not None and _public_address(node) == _public_address(peer):
            return None  # no router is between them
        for each in ends:
            if (seen := seen_public_address(each)) not in ("", each.data_path_address):
                return changed_address(each.hostname, seen)
        lost = {
            each.transport
            for each in node.capabilities.conditions
            if (each.kind, each.peer_node_id) == (blocked.kind, blocked.peer_node_id)
        }
        hidden = [each for each in ends if _is_hidden(each)]
        # Workers may share a private network, and reach only the managers through NAT or a load balancer.
        other = blocked.peer_address if node in hidden else node.data_path_address
        if hidden and (
            types.TRANSPORT_GOSSIP in lost or (len(hidden) == 1 and not _has_route(hidden[0], other))
        ):
            return self._hidden(hidden[0])
        if blocked.transport == types.TRANSPORT_ESP and types.TRANSPORT_ESP_IN_UDP not in lost:
            return next((_drops_esp(each) for each in ends if each.data_path_translated), None)
        # Lost gossip has no direction.
        receivers = ends if blocked.transport == types.TRANSPORT_GOSSIP else (node,)
        return next((_not_forwarded(blocked, each) for each in receivers if each.data_path_translated), None)

    def _hidden(self, node: types.Node) -> NatCause:
        name, public = node.hostname, node.nat_address
        reason = f"{name} is behind NAT at {public}, but advertises its private address"
        if len(sharing := sorted(self._behind[public])) > 1:
            return NatCause(
                reason,
                f"{' and '.join(sharing[:3])} share the address {public}, and several workers behind one "
                f"address are not supported. Give each its own public address, or {USE_VPN}.",
            )
        return NatCause(
            reason,
            f"Restart swarmnet-worker on {name} with `--advertise-addr {public}`, and forward the ports "
            f'under "Home routers" in docs/underlay.md to {node.data_path_address}. {_NO_RELAYS}',
        )


def seen_public_address(node: types.Node) -> str:
    """Return the source of a translated worker's session if it can be its public address, or else "".

    A session that stays on the worker's LAN, or passes a VPN or a private proxy, comes from another kind of
    address than the advertised one.
    """
    if not (node.data_path_translated and node.nat_address):
        return ""
    seen, advertised = ip_address(node.nat_address), ip_address(node.data_path_address)
    if seen == advertised:
        return node.data_path_address
    is_alike = (seen.version, seen.is_global) == (advertised.version, advertised.is_global)
    is_inside = any(seen in e and advertised not in e for e in reported_routes(node.capabilities.routes))
    return node.nat_address if is_alike and not (is_inside or seen.is_link_local) else ""


def changed_address(host: str, public: str) -> NatCause:
    return NatCause(
        f"{host} reaches the managers from {public}, but advertises another public address",
        f"If its router has a new address, restart swarmnet-worker on {host} with "
        f"`--advertise-addr {public} --follow-public-addr`, which also follows later changes. Otherwise, "
        "the advertised address must accept the worker's ports.",
    )


def _public_address(node: types.Node) -> str:
    return node.data_path_address if node.data_path_translated else node.nat_address


def _is_hidden(node: types.Node) -> bool:
    """Report whether a worker reaches the managers through NAT, and advertises a private address."""
    is_own = bool(node.nat_address) and not node.data_path_translated
    return is_own and not ip_address(node.data_path_address).is_global


def _has_route(node: types.Node, address: str) -> bool:
    """Report whether a worker reaches an address by another route than its default one."""
    with suppress(ValueError):
        return any(ip_address(address) in each for each in reported_routes(node.capabilities.routes))
    return False


def _drops_esp(node: types.Node) -> NatCause:
    return NatCause(
        f"{node.hostname} is behind NAT, which usually drops ESP",
        "Restart swarmnet-worker on both hosts without `--data-path-encap none`.",
    )


def _not_forwarded(blocked: types.NodeCondition, node: types.Node) -> NatCause:
    both = "TCP and " if blocked.transport == types.TRANSPORT_GOSSIP else ""
    return NatCause(
        f"{node.hostname} is behind NAT at {node.data_path_address}",
        f"Forward {both}UDP port {blocked.port or ESP_IN_UDP_PORT} on that router to {node.hostname}; with "
        f"one-to-one NAT, allow it in the provider's firewall. {_NO_RELAYS}",
    )
