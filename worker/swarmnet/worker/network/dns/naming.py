"""What each task of this node can look up: the managers' services, and the endpoints that gossip tells of."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from ipaddress import ip_address
from typing import TypeAlias

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.dns_names import Address, Service, View, Zone, make_zone, rotation
from swarmnet.core.network.endpoints import Endpoint, with_ipv6
from swarmnet.core.result_cache import ResultCache
from swarmnet.core.text.cidr import ip_of
from swarmnet.worker.orchestrator.process.executor import hostname_of

Known: TypeAlias = Callable[[str], tuple[tuple[Endpoint, ...], tuple[Endpoint, ...]]]
"""The endpoints of a network by its id, this node's own among them; and those that are in doubt."""


def zone_of(
    network: str,
    subnets: tuple[str, ...],
    services: tuple[Service, ...],
    sure: tuple[Endpoint, ...],
    doubtful: tuple[Endpoint, ...],
) -> Zone:
    """The names of a network: `sure` endpoints are there, as gossip has it, and `doubtful` ones may be."""
    there, may_be = (tuple(with_ipv6(each, subnets)) for each in (sure, doubtful))
    return make_zone(network, subnets, services, (*there, *may_be), rotation(there, may_be))


Zones: TypeAlias = ResultCache[
    [str, tuple[str, ...], tuple[Service, ...], tuple[Endpoint, ...], tuple[Endpoint, ...]], Zone
]
"""What `zone_of` made last, by network id."""


def zones_of(assignment: dispatcher.Assignment, known: Known, cache: Zones) -> dict[str, Zone]:
    """The names of each network, by network id."""
    return {each.network.meta.id: _zone(each, known, cache) for each in assignment.networks}


def views(
    assignment: dispatcher.Assignment, running: Collection[str], zones: Mapping[str, Zone]
) -> dict[str, View]:
    """What tasks that run, or are to run, can look up, by task id."""
    networks = {each.network.meta.id: each.network for each in assignment.networks}
    return {
        assigned.task.meta.id: _view(assigned, networks, zones)
        for assigned in assignment.tasks
        if assigned.task.meta.id in running
    }


def _zone(assigned: dispatcher.AssignedNetwork, known: Known, cache: Zones) -> Zone:
    network = assigned.network
    subnets = tuple(each.cidr for each in network.subnets)
    services = tuple(
        Service(
            service.id,
            service.name,
            tuple(service.aliases),
            tuple(ip_address(ip) for ip in service.addresses),
        )
        for service in assigned.services
    )
    return cache.of(network.meta.id, network.name, subnets, services, *known(network.meta.id))


def _view(
    assigned: dispatcher.AssignedTask, networks: Mapping[str, types.Network], zones: Mapping[str, Zone]
) -> View:
    """What one task can look up. Where all networks are internal nothing goes outside, and a question for a
    name would.

    The mesh's network has no names: those who publish ports have nothing else in common.
    """
    joined = [each.network_id for each in assigned.task.attachments if each.network_id in networks]
    here = [each for each in joined if not networks[each].ingress]
    internal = bool(joined) and all(networks[each].internal for each in joined)
    return View(
        hostname_of(assigned.task, assigned.service_name),
        tuple(_own(assigned.task)),
        (*_given(assigned.task.spec.dns.hosts), *(zones[each] for each in here)),
        forwards=not internal,
        resolvers=tuple(assigned.task.spec.dns.servers),
    )


def _given(hosts: Iterable[str]) -> Iterable[Zone]:
    """The names that a service brings along, as if they were of a network before all others."""
    names: defaultdict[str, tuple[Address, ...]] = defaultdict(tuple)
    for name, _, address in (each.partition(":") for each in hosts):
        names[name.lower()] += (ip_address(address),)
    if names:
        yield Zone("", (), names, {ip: name for name, ips in names.items() for ip in ips})


def _own(task: types.Task) -> Iterable[Address]:
    for each in task.attachments:
        yield from (ip_of(address) for address in (each.address, each.address_v6) if address)
