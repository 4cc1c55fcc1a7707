"""What a worker tells operators of by itself, through the managers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import NodeNotice


def of_repairs(repairs: Mapping[str, str]) -> list[NodeNotice]:
    """`repairs`: what a hand had undone, by network id."""
    return [NodeNotice(action="repair", network_id=id_, reason=what) for id_, what in repairs.items()]


def of_subnets(networks: Iterable[types.Network], shadowed: Mapping[str, str]) -> Iterator[NodeNotice]:
    """What tasks cannot reach by the way out, which those of an internal network have not. `shadowed`: for
    subnets that overlap a route of this host, that route."""
    for network in networks if shadowed else ():
        subnet = next((each.cidr for each in network.subnets if each.cidr in shadowed), "")
        if subnet and not network.internal:
            reason = (
                f"subnet {subnet} of network {network.name} overlaps {shadowed[subnet]}, which this host has "
                "a route to: the network's tasks here cannot reach hosts and containers there. "
                "Create the network again with another --subnet."
            )
            yield NodeNotice(action="path", network_id=network.meta.id, reason=reason)
