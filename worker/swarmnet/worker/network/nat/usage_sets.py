"""The reader of a sandbox's usage sets (core/network/nat/usage.py), by netlink."""

import struct
from collections.abc import Collection, Iterable
from typing import Final

from swarmnet.core.network.datapath.balancing import Flow, Route
from swarmnet.core.network.firewall.model import version_of
from swarmnet.core.network.firewall.nftables import FAMILY
from swarmnet.core.network.nat import usage
from swarmnet.worker.network.firewall.namespace_tables import Ruleset
from swarmnet.worker.network.netlink.netlink import Message, NetlinkError, packed, text
from swarmnet.worker.network.netlink.nft_sets import INET, NftSet

_GET_RULE, _TABLE_NAME = 10 << 8 | 7, 1
_INCOMPLETE: Final = NftSet(INET, usage.TABLE, usage.INCOMPLETE)
_MAX_LOOKUPS: Final = 32
"""Beyond this many addresses, it is cheaper to list the set."""


class UsageSets:
    """The nftables implementation of `stale_flows.Usage`."""

    def __init__(self, ruleset: Ruleset) -> None:
        self._ruleset = ruleset
        self.exist = False
        """False until the rules are installed, and on a kernel that refuses them."""

    def has_its_rules(self) -> bool:
        """Report whether the rules that fill the sets are in place."""
        try:
            found = self._ruleset.netlink.dump(
                _GET_RULE, struct.pack("=B3x", INET) + text(_TABLE_NAME, usage.TABLE)
            )
        except NetlinkError:
            return False
        return len(found) == len(usage.RULES.rules)

    def routes(self) -> set[Route] | None:
        if not self.exist or _INCOMPLETE.keys(self._ruleset.netlink):
            return None
        return set(map(usage.route_of, self._keys(usage.ROUTES)))

    def flows(self) -> list[Flow]:
        return list(map(usage.flow_of, self._keys(usage.FLOWS)))

    def has_unlisted(self, destinations: Collection[str]) -> bool:
        if len(destinations) > _MAX_LOOKUPS:
            return not set(map(packed, destinations)).isdisjoint(self._keys(usage.UNLISTED))
        return any(_set(usage.UNLISTED, e).has(self._ruleset.netlink, packed(e)) for e in destinations)

    def forget(self, routes: Collection[Route]) -> None:
        if not self.exist:
            return
        messages: list[Message] = []
        for route in set(map(usage.route_of, self._keys(usage.ROUTES))).intersection(routes):
            messages += _set(usage.ROUTES, route.backend).delete([usage.route_key(route)])
        for flow in (each for each in self.flows() if each.route in routes):
            messages += _set(usage.FLOWS, flow.source).delete([usage.flow_key(flow)])
        self._ruleset.commit(messages)

    def clear(self) -> bool:
        if self.exist:
            sets = (each for kind in (usage.ROUTES, usage.FLOWS, usage.UNLISTED) for each in _both(kind))
            self._ruleset.commit([each.flush() for each in sets if each.keys(self._ruleset.netlink)])
        return self.exist

    def complete(self, routes: Iterable[Route], unlisted: Iterable[str]) -> None:
        elements: dict[NftSet, dict[bytes, bytes]] = {}
        for route in routes:
            elements.setdefault(_set(usage.ROUTES, route.backend), {})[usage.route_key(route)] = b""
        for address in unlisted:
            elements.setdefault(_set(usage.UNLISTED, address), {})[packed(address)] = b""
        additions = (message for each, keys in elements.items() for message in each.add(keys))
        self._ruleset.commit([*additions, _INCOMPLETE.flush()])

    def _keys(self, kind: str) -> list[bytes]:
        return [key for each in _both(kind) for key in each.keys(self._ruleset.netlink)]


def _set(kind: str, address: str) -> NftSet:
    return NftSet(INET, usage.TABLE, f"{kind}{version_of(address)}")


def _both(kind: str) -> list[NftSet]:
    return [NftSet(INET, usage.TABLE, f"{kind}{version}") for version in FAMILY]
