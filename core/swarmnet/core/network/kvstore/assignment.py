"""What a host without managers is to have, in the managers' words: so the same agent carries it out."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.kvstore.cache import StoreCache

_NO_MANAGER: Final = b"store"


def assignment(
    picture: StoreCache,
    host: shared.SharedHost,
    endpoints: Iterable[shared.SharedEndpoint],
    keys: Iterable[dispatcher.ScopeKeys],
) -> dispatcher.Assignment:
    """`own`: the endpoints that are to be on this host, whatever the store has of them."""
    endpoints = list(endpoints)
    on = {place.network_id for each in endpoints for place in each.task.attachments}
    return dispatcher.Assignment(
        node_id=host.id,
        node_index=host.index,
        tasks=[_task(each) for each in endpoints],
        networks=[
            _network(picture, network, host, endpoints)
            for network in picture.networks.networks
            if network.meta.id in on
        ],
        keys=[each for each in keys if each.scope in on],
    )


def _task(endpoint: shared.SharedEndpoint) -> dispatcher.AssignedTask:
    """An attachment without a signature is one that no manager has confirmed yet."""
    assigned = dispatcher.AssignedTask(task=endpoint.task, service_name=endpoint.name)
    for each in assigned.task.attachments:
        each.signature = _NO_MANAGER
    return assigned


def _network(
    picture: StoreCache,
    network: types.Network,
    host: shared.SharedHost,
    endpoints: Iterable[shared.SharedEndpoint],
) -> dispatcher.AssignedNetwork:
    """Each endpoint is found by its name, as a service of one task would be."""
    id_ = network.meta.id
    there = {each.task.meta.id: each for each in picture.endpoints.get(id_, {}).values()}
    there |= {each.task.meta.id: each for each in endpoints if each.task.attachments[0].network_id == id_}
    return dispatcher.AssignedNetwork(
        network=network,
        peers=[
            dispatcher.NetworkPeer(
                node_id=peer.id,
                node_index=peer.index,
                data_path_address=peer.data_path_address,
                data_path_udp=peer.data_path_udp,
            )
            for peer in picture.on_network(id_)
            if peer.id != host.id
        ],
        services=[
            dispatcher.NetworkService(id=task_id, name=each.name) for task_id, each in sorted(there.items())
        ],
    )
