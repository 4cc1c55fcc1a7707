"""The addresses that a service can fix. A plan cannot know which ones the swarm has assigned."""

from ipaddress import ip_address, ip_network

from tests.explore.model.access import within
from tests.explore.model.state import Model, Network, require


def candidates(network: Network) -> list[str]:
    """Return addresses among the first that the swarm would assign, and some at the end of each subnet."""
    ranges = [each for each in network.ranges if ":" not in each] or network.ranges
    late = (ip_network(each)[-at] for each in network.subnets if ":" not in each for at in (2, 3))
    return [*(str(ip_network(each)[at]) for each in ranges for at in (2, 4)), *map(str, late)]


def with_pair(network: Network, address: str) -> list[str]:
    """Return the address, and on a dual-stack network the IPv6 address that ends with it."""
    prefixes = (ip_network(each) for each in network.subnets if ":" in each and ":" not in address)
    return [address, *(str(each[int(ip_address(address))]) for each in prefixes)]


def is_free(model: Model, name: str, address: str, serial: int) -> bool:
    """Report whether the service with this serial is sure to get the address on that network."""
    network = model.networks[name]
    if address in network.reserved or not any(within(address, each) for each in network.subnets):
        return False
    if model.changes.fixed.get(address, serial) != serial:  # the other service's task may still be stopping
        return False
    return not (network.was_used and any(within(address, each) for each in network.ranges))


def require_free(before: Model, model: Model) -> None:
    """Raise Inapplicable unless each address that an action has fixed was free."""
    for name, service in model.services.items():
        for address, network in service.fixed.items():
            require(
                before.holders().get(address) == name or is_free(before, network, address, service.serial)
            )
