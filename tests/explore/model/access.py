"""Who may reach what, according to docs/policy.md, docs/egress-policy.md and docs/networks.md."""

import re
from enum import Enum
from ipaddress import ip_address, ip_network

from tests.explore.model.state import (
    ATTACHED,
    SWARM_PORT,
    Endpoint,
    Model,
    Port,
    host_address,
)


class Verdict(Enum):
    ALLOWED = "allowed"
    ALLOWED_BY_NAME = "allowed once the task has resolved the name"
    DENIED = "denied"
    UNDEFINED = "undefined"

    @property
    def passes(self) -> bool:
        return self in (Verdict.ALLOWED, Verdict.ALLOWED_BY_NAME)


def verdict(allowed: object) -> Verdict:
    return Verdict.ALLOWED if allowed else Verdict.DENIED


def within(address: str, cidr: str) -> bool:
    return ip_address(address) in ip_network(cidr)


def networks_of(model: Model, endpoint: Endpoint) -> list[str] | None:
    """Return the endpoint's networks in order, or None if its owner is gone. Only a container's change."""
    if endpoint.owner == ATTACHED:
        container = model.containers.get(endpoint.name)
        return list(container.networks) if container and container.networks else None
    exists = endpoint.owner in model.services and set(endpoint.addresses) <= set(model.networks)
    return list(endpoint.addresses) if exists else None


def is_internal(model: Model, networks: list[str]) -> bool:
    return bool(networks) and all(model.networks[each].internal for each in networks)


def admits(model: Model, source: str, target: str, network: str, port: int, protocol: str) -> bool:
    """Report whether the network's policy lets a service, or ATTACHED, connect to another."""
    if model.networks[network].policy != "enforce":
        return True
    identities = {source}
    if source != ATTACHED:
        identities |= {"*", f"{model.services[source].stack}_*"}
    for rule in (model.networks[network] if target == ATTACHED else model.services[target]).allow_from:
        who, ports, where = re.fullmatch(r"(@?[^:@]+):?([^@]*)@?(.*)", rule).groups()
        if who in identities and where in ("", network) and _covers(ports, port, protocol):
            return True
    return False


def may_leave(
    model: Model, source: Endpoint, address: str, port: int, protocol: str, name: str = ""
) -> Verdict:
    """Return the verdict for a connection to an outside address, which the source has got for `name`."""
    if not source.owner:
        return Verdict.ALLOWED
    if (networks := networks_of(model, source)) is None:
        return Verdict.UNDEFINED
    is_open = any(model.networks[each].open_egress for each in networks)
    if is_internal(model, networks) or (port == SWARM_PORT and not is_open):
        return Verdict.DENIED
    if source.owner == ATTACHED or model.services[source.owner].egress_policy != "enforce":
        return Verdict.ALLOWED
    rules = (each.partition(":") for each in model.services[source.owner].allow_to)
    places = {place for place, _, ports in rules if _covers(ports, port, protocol)}
    if any(within(address, each) for each in places if each[0].isdigit()):
        return Verdict.ALLOWED
    by_name = name and {name, f"*.{name.partition('.')[2]}"} & places
    return Verdict.ALLOWED_BY_NAME if by_name else Verdict.DENIED


def may_enter(model: Model, publisher: str, port: Port, client: Endpoint, host: str) -> bool:
    """Report whether a service's or container's published port answers the client at the host's address."""
    if port.host_mode and is_internal(model, list((model.services | model.containers)[publisher].networks)):
        return False
    if port.host_ip not in ("any", host_address(host)):
        return False
    if host == model.setup.behind_router and (client.host == host or port.host_ip != "any"):
        return False  # the host lacks its public address, and the router does no hairpinning
    if port.source == "any":
        return True
    if client.host == host:  # a task counts as its egress address, which no list has
        return not client.owner
    return within(model.address(client.host) if client.owner else client.addresses[""][0], port.source)


def _covers(ports: str, port: int, protocol: str) -> bool:
    if ports in ("", "tcp", "udp", "icmp"):
        return ports in ("", protocol)
    span, _, kind = ports.partition("/")
    bounds = [int(each) for each in span.split("-")]
    return (kind or "tcp") == protocol and bounds[0] <= port <= bounds[-1]
