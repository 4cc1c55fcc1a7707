"""The control loop that gives all nodes on a network one MTU, which fits the narrowest path among them.

`Network.path_mtu` stays 0 while every node's own interface leads it to the right value, so a uniform underlay
costs no Raft writes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final, cast

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.limits import MAX_CONDITIONS_OF_A_KIND
from swarmnet.core.network.datapath.layout import largest_mtu, smallest_mtu
from swarmnet.core.network.entitlement import holders, may_hold_networks
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.loops.loop import Batch
from swarmnet.manager.loops.workqueue import WorkQueue

KINDS: Final = (types.Cluster, types.Node)
"""The kinds that the loop follows. It must also wake when the endpoint index changes."""
RAISE_AFTER_S: Final = 60.0
"""The time for which a larger MTU must fit before it is used. A smaller one is used at once."""
_EXAMINED_PER_PASS: Final = 50


class NetworkMtus:
    """The control loop that sets `Network.path_mtu`. Its work queue holds network ids."""

    def __init__(self) -> None:
        self._queue = WorkQueue(types.Node, concerned=_concerned, everything=lambda t: t.ids(types.Network))
        self._endpoints_version = 0
        self._raises: dict[str, tuple[int, float]] = {}
        """The next value of each network that waits for a raise, and when it is due."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        """Update a batch of the networks whose nodes changed. Return when to run again."""
        if not is_enabled(transaction, Feature.NETWORK_MTU):
            return None
        endpoints = transaction.get_index(EndpointIndex)
        if self._queue.begin(transaction, now):
            self._raises.clear()
        else:
            self._queue.add(*endpoints.changed_since(self._endpoints_version))
        self._endpoints_version = endpoints.version
        batch = Batch()
        for network_id in islice(self._queue, _EXAMINED_PER_PASS):
            self._update(transaction, network_id, now, batch)
            if batch.full:
                break
        return self._queue.rest()

    def _update(self, transaction: Transaction, id_: str, now: float, batch: Batch) -> None:
        network, waiting = transaction.peek(types.Network, id_), self._raises.pop(id_, None)
        if network is None or (mtu := _path_mtu(network, holders(transaction, id_))) == network.path_mtu:
            self._queue.settle(id_)
            return
        if network.path_mtu and not 0 < mtu < network.path_mtu:
            due = waiting[1] if waiting and waiting[0] == mtu else self._queue.time_s + RAISE_AFTER_S
            self._raises[id_] = mtu, due
            if due > self._queue.time_s:
                self._queue.settle(id_, now + due - self._queue.time_s)
                return
        changed = transaction.edit(network)
        changed.path_mtu = mtu
        transaction.put(changed)
        batch.add(changed)


def _path_mtu(network: types.Network, nodes: Collection[types.Node]) -> int:
    """Return the MTU that fits all paths between the nodes, or 0 if no node's interface allows more."""
    members = {each.meta.id: each for each in nodes if each.state != types.NODE_STATE_DOWN}
    interfaces = {each.capabilities.underlay_mtu for each in members.values()} - {0}
    if len(members) < 2 or not interfaces:
        return 0
    version = 6 if any(":" in each.data_path_address for each in nodes) else 4
    encap = any(each.data_path_udp for each in nodes)
    paths = {each.mtu for each in _between(members, types.CONDITION_KIND_NARROW_PATH)} - {0}
    fell_back = any(_between(members, types.CONDITION_KIND_ESP_IN_UDP))
    widest = largest_mtu(max(interfaces), version, encrypted=network.encrypted, encap=encap)
    fits = largest_mtu(
        min(interfaces | paths), version, encrypted=network.encrypted, encap=encap or fell_back
    )
    return max(fits, smallest_mtu(each.cidr for each in network.subnets)) if fits < widest else 0


def _between(members: dict[str, types.Node], kind: int) -> Iterator[types.NodeCondition]:
    """Yield the members' conditions of one kind that may concern another member."""
    for node in members.values():
        found = [each for each in node.capabilities.conditions if each.kind == kind]
        yield from (each for each in found if each.peer_node_id in members)
        if len(found) >= MAX_CONDITIONS_OF_A_KIND:  # the omitted paths are no narrower than the last
            yield found[-1]


def _concerned(event: Event, transaction: Transaction) -> Iterable[str]:
    old, new = cast("types.Node | None", event.old), cast("types.Node | None", event.new)
    if (node := new or old) is None or (old and new and _inputs(old) == _inputs(new)):
        return ()
    return sorted(transaction.get_index(EndpointIndex).networks_on(node.meta.id))


def _inputs(node: types.Node) -> tuple[object, ...]:
    reported = node.capabilities.underlay_mtu, list(node.capabilities.conditions)
    return node.state, may_hold_networks(node), node.data_path_address, node.data_path_udp, reported
