"""A store-mode cluster as one host's cache shows it, in the messages that describe a swarm."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmnet.core.network.faults import conditions
from swarmnet.core.network.faults.nat_causes import NatCause
from swarmnet.core.network.kvstore.cache import StoreCache
from swarmnet.core.text.plain import plain

_SILENT: Final = "silent: it has lost its lease in the cluster store"
_STORE_LOST: Final = "the host that answered has no connection to the cluster store"
_UNREGISTERED: Final = "not registered in the cluster store"


def node_views(
    cache: StoreCache, own: shared.SharedHost, capabilities: types.NodeCapabilities, *, is_connected: bool
) -> list[control.NodeView]:
    """Return every host as a worker, in the order of their ids. Only this host's capabilities are known."""
    hosts = {each.id: each for each in (*cache.hosts.values(), own)}
    present = {each.host_id for each in cache.present.values()}
    views = []
    for id_, host in sorted(hosts.items()):
        is_own = id_ == own.id
        state, message = _state_of(is_own=is_own, is_present=id_ in present, is_connected=is_connected)
        node = types.Node(
            meta=types.Meta(id=id_),
            role=types.ROLE_WORKER,
            hostname=plain(host.hostname),  # unlike managers, the store checks no names
            index=host.index,
            state=state,
            message=message,
            availability=types.AVAILABILITY_ACTIVE,
            address=plain(host.data_path_address),
            data_path_address=plain(host.data_path_address),
            data_path_udp=host.data_path_udp,
            capabilities=capabilities if is_own else None,
        )
        views.append(control.NodeView(node=node, self=is_own))
    return views


def _state_of(*, is_own: bool, is_present: bool, is_connected: bool) -> tuple[types.NodeState.ValueType, str]:
    if not is_connected:  # the cached leases are stale, or missing after a restart
        return (types.NODE_STATE_READY, "") if is_own else (types.NODE_STATE_UNKNOWN, _STORE_LOST)
    if is_present:
        return types.NODE_STATE_READY, ""
    return (types.NODE_STATE_UNKNOWN, _UNREGISTERED) if is_own else (types.NODE_STATE_DOWN, _SILENT)


def own_conditions(
    views: Iterable[control.NodeView],
) -> Iterator[tuple[types.NodeCondition, str, str, NatCause | None]]:
    """Yield this host's conditions like `conditions.current`. Only a silent peer excuses a dead tunnel."""
    nodes = []
    for view in views:
        if view.node.state != types.NODE_STATE_DOWN:
            nodes.append(node := types.Node())
            node.CopyFrom(view.node)
            node.state = types.NODE_STATE_READY
    return conditions.current(nodes)


def addresses_by_host(cache: StoreCache) -> Counter[str]:
    """Return the number of endpoints' addresses that each host holds, by host id."""
    return Counter(each.task.node_id for network in cache.endpoints.values() for each in network.values())


def hosts_without_authentication(cache: StoreCache, own_id: str) -> tuple[list[str], list[str]]:
    """Return the ids of the hosts that keep authentication off: older releases, and those without the key."""
    untagged, own = cache.hosts_without_tags(), cache.host_of(own_id)
    # Without a key file, this host finds every tag invalid. It can only see who has none.
    can_check = own is not None and bool(own.tag)
    older = [each.id for each in untagged if not each.version]
    return older, [each.id for each in untagged if each.version and (can_check or not each.tag)]


def find_node(views: Sequence[control.NodeView], ref: str, *, is_exact: bool) -> control.NodeView:
    """Return the host with that id or hostname, or unless `is_exact` with that id prefix.

    Raise NotFound if there is none, and InvalidArgument if there are several.
    """
    matches = (
        [each for each in views if each.node.meta.id == ref]
        or [each for each in views if each.node.hostname == ref]
        or [each for each in views if ref and not is_exact and each.node.meta.id.startswith(ref)]
    )
    if not matches:
        error = NotFound(f"no such node: {ref}", hint="Run `swarmnet node ls` to list them.")
        raise error.with_details(kind="node", ref=ref)
    if len(matches) > 1:
        ids = ", ".join(each.node.meta.id for each in matches[:5])
        raise InvalidArgument(
            f"node {ref} is ambiguous ({len(matches)} matches found)", hint=f"Use one of these IDs: {ids}."
        )
    return matches[0]


def check_removable(view: control.NodeView) -> None:
    """Raise FailedPrecondition unless the host is silent. A running host would write its records back."""
    if view.node.state != types.NODE_STATE_DOWN:
        raise FailedPrecondition(
            f"node {view.node.meta.id} is not down and can't be removed",
            hint="Stop its containers and its swarmnet-worker. Once another host lists it as Down, remove it "
            "there. In store mode, --force does not remove a running host.",
        )


def with_answers(
    probes: encryption.NodeProbes, answered: Mapping[str, bool], views: Sequence[control.NodeView]
) -> encryption.NodeProbes:
    """Return this host's counts of a verification, with names and with whether each pinged peer answered."""
    nodes = {each.node.meta.id: each.node for each in views}
    own = next(each.node for each in views if each.self)
    result = encryption.NodeProbes(
        node_id=own.meta.id, hostname=own.hostname, plaintext_senders=probes.plaintext_senders
    )
    for peer in probes.peers:
        id_ = peer.peer_node_id
        node = nodes.get(id_, types.Node(hostname=id_))
        if id_ in answered or peer.plaintext_out or peer.plaintext_in:  # plaintext is never left out
            result.peers.append(peer)
            result.peers[-1].peer_hostname = node.hostname
            result.peers[-1].answered = answered.get(id_, False)
        elif node.state == types.NODE_STATE_DOWN:
            result.untested[id_] = f"{node.hostname} is silent"
        else:
            result.untested[id_] = f"{node.hostname} has no running container that this host knows of"
    return result
