"""Sample DNS zones, and answers without a server."""

from ipaddress import ip_address
from random import Random

from swarmnet.core.network.dns.messages import InvalidQuery, Query, find_records
from swarmnet.core.network.dns.names import EndpointGroup, View, Zone
from swarmnet.core.network.endpoints import Endpoint


def put_service(zone: Zone, name: str, virtual: str = "", tasks: int = 0) -> Zone:
    """Add or replace a service whose tasks have the addresses from 10.0.1.3."""
    mark = name.rjust(9, "x")
    endpoints = tuple(
        Endpoint("", f"{n}{mark}", ip_address("10.0.1.3") + n, "", "", names=(f"{name}-{n + 1}",))
        for n in range(tasks)
    )
    zone.update(
        mark, EndpointGroup(mark, name, virtual=(ip_address(virtual),) if virtual else ()), endpoints, ()
    )
    return zone


def web_zone(tasks: int = 0) -> Zone:
    return put_service(Zone("net", ("10.0.1.0/24",)), "web", "10.0.1.2", tasks)


class ForwardQuery(Exception):
    """Raised for a query that a server would forward."""


def answer(raw: bytes, view: View, rng: Random, *, tcp: bool = False) -> bytes:
    try:
        query = Query(raw, tcp)
    except InvalidQuery as error:
        return error.response
    if (found := find_records(query, view, rng.shuffle)) is None:
        raise ForwardQuery
    return raw[:2] + (query.error(found) if isinstance(found, int) else next(query.responses(found)))
