"""Load balancing with nftables: rules that rarely change, and maps that are updated by netlink.

Constants are from linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from functools import lru_cache
from typing import Final

from swarmnet.core.network.datapath.balancing import Balancer, Change
from swarmnet.core.network.firewall import backend_maps
from swarmnet.core.network.firewall.backend_maps import BackendMap
from swarmnet.core.network.firewall.balancer import (
    RETURN_MARKS,
    TABLE,
    UDP_COUNTER,
    UDP_COUNTER_NAME,
    map_rules,
)
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.network.firewall.quotas import UDP_TIMEOUT_TABLE, sandbox_udp_timeouts
from swarmnet.worker.network.firewall.libnftables import run
from swarmnet.worker.network.netlink import conntrack, nft_sets
from swarmnet.worker.network.netlink.netlink import (
    NETLINK_NETFILTER,
    Message,
    Netlink,
    NetlinkError,
    attribute,
    attributes,
    string,
    text,
)

_GET_CHAIN, _GET_RULE, _GET_SET, _GET_OBJECT = (10 << 8 | each for each in (4, 7, 10, 19))
_INET: Final = struct.pack("=BBH", nft_sets.INET, 0, 0)
_TABLE_NAME, _SET_NAME, _CHAIN_NAME = 1, 2, 3
_OBJECT_NAME, _OBJECT_TYPE, _OBJECT_DATA = 2, 3, 4
_COUNTER, _PACKETS = 1, 2
_UDP_COUNTER: Final = (
    _INET
    + text(_TABLE_NAME, UDP_COUNTER.name)
    + text(_OBJECT_NAME, UDP_COUNTER_NAME)
    + attribute(_OBJECT_TYPE, _COUNTER.to_bytes(4, "big"))
)
_closing: Final = ThreadPoolExecutor(1, thread_name_prefix="balancers")
"""Closing a socket blocks until the kernel has freed all deleted rules and elements."""


class NftablesNat:
    """The nftables implementation of `balancers.Translation`."""

    name = "nftables"

    def __init__(self, entered: Callable[[], AbstractContextManager[None]]) -> None:
        self._entered = entered
        with entered():
            self._netlink = Netlink(NETLINK_NETFILTER)
        self._capacities: dict[BackendMap, int] = {}
        self._rule_count = self._element_count = 0
        self._checked_generation = 0
        """The nftables generation at which the rules and maps are known to be intact."""

    def install(self, balancer: Balancer, everything: Change) -> None:
        needed, elements, self._element_count = _encode(everything)
        self._capacities = dict(needed)
        tables = {string(each, _TABLE_NAME) for each in self._list(_GET_CHAIN)}
        if TABLE in tables:  # its rules are in use until the new ones have their backends
            self._declare_maps()
            flushes = (each.flush() for each in self._named_sets())
            nft_sets.commit(self._netlink, [*flushes, *elements])
        self._put_rules(balancer, udp_timeouts=UDP_TIMEOUT_TABLE not in tables)
        if TABLE not in tables:
            nft_sets.commit(self._netlink, elements)
        self._checked_generation = self._generation()

    def update(self, before: Balancer, after: Balancer, change: Change) -> None:
        needed, elements, growth = _encode(change)
        grown = {each: size for each, size in needed.items() if size > self._capacities.get(each, 0)}
        if grown or _rule_inputs(before) != _rule_inputs(after):
            self._capacities |= grown
            self._put_rules(after)
            self._checked_generation += 1  # each transaction adds one
        nft_sets.commit(self._netlink, elements)
        self._checked_generation += bool(elements)
        self._element_count += growth

    def is_intact(self) -> bool:
        generation = self._generation()
        if generation != self._checked_generation and not self._has_expected_counts():
            return False
        self._checked_generation = generation
        return True

    def names(self) -> list[str]:
        return [string(chain, _CHAIN_NAME) for chain in self._list(_GET_CHAIN)]

    def udp_flow_count(self) -> int | None:
        try:
            (answer,) = self._netlink.ask(_GET_OBJECT, _UDP_COUNTER)
        except NetlinkError:
            return None
        return int.from_bytes(attributes(attributes(answer[4:])[_OBJECT_DATA])[_PACKETS], "big")

    def close(self) -> None:
        close_later(self._netlink)

    def _declare_maps(self) -> None:
        declarations = "".join(f"{line}\n" for each in self._capacities for line in each.declarations())
        with self._entered():
            run(f"table inet {TABLE} {{\n{declarations}}}\n")

    def _put_rules(self, balancer: Balancer, *, udp_timeouts: bool = False) -> None:
        """Replace the rules, and keep the maps' elements."""
        rule_set = map_rules(balancer, self._capacities)
        commands = transaction(UDP_COUNTER) + transaction(rule_set)
        if balancer.has_return_path:
            commands += transaction(RETURN_MARKS)
        self._rule_count = len(rule_set.rules)
        with self._entered():
            if udp_timeouts:
                with suppress(OSError):  # the kernel lacks them, or NAT too, which the next call shows
                    run(commands + transaction(sandbox_udp_timeouts(conntrack.table_size())))
                    return
            run(commands)

    def _generation(self) -> int:
        return int.from_bytes(nft_sets.generation(self._netlink), "big")

    def _has_expected_counts(self) -> bool:
        """Report whether the kernel has as many rules and map elements as were installed."""
        if len(self._list(_GET_RULE, TABLE)) != self._rule_count:
            return False
        try:
            return sum(each.size(self._netlink) for each in self._named_sets()) == self._element_count
        except NetlinkError:
            return False  # a map was deleted meanwhile

    def _named_sets(self) -> list[nft_sets.NftSet]:
        names = (string(each, _SET_NAME) for each in self._list(_GET_SET, TABLE))
        return [_set(name) for name in names if not name.startswith("__")]  # those are anonymous

    def _list(self, kind: int, table: str = "") -> list[dict[int, memoryview]]:
        try:
            found = self._netlink.dump(kind, _INET + (text(_TABLE_NAME, table) if table else b""))
        except NetlinkError:
            return []  # the kernel has no nftables
        return [attributes(each[4:]) for each in found]


def close_later(netlink: Netlink) -> None:
    """Close a netfilter socket without waiting for it."""
    _closing.submit(netlink.close)


def _rule_inputs(balancer: Balancer) -> object:
    """Return the settings that the rules depend on, apart from the maps' capacities."""
    kept = [(each.protocol, each.number) for each in balancer.ports if each.keep_client_address]
    return bool(balancer.ports), kept, balancer.return_path


@lru_cache(maxsize=64)
def _encode(change: Change) -> tuple[dict[BackendMap, int], list[Message], int]:
    """Return a change's backend map capacities, its netlink messages, and its net number of new elements."""
    deleted, added = backend_maps.element_changes(change.removed, change.added)
    messages = [each for name, keys in deleted.items() for each in _set(name).delete(keys)]
    messages += (each for name, elements in added.items() for each in _set(name).add(elements))
    growth = sum(map(len, added.values())) - sum(map(len, deleted.values()))
    return backend_maps.capacities(change.added), messages, growth


def _set(name: str) -> nft_sets.NftSet:
    return nft_sets.NftSet(nft_sets.INET, TABLE, name)
