"""The tables that follow from a sandbox's desired state alone: quotas, restrictions and resolver aliases.

The egress restrictions of Docker's containers are in their own namespaces. Docker connects a container to
docker_gwbridge only if none of its networks has a gateway. Rules on the host would also hit the containers
of other drivers on that bridge.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Final

from swarmnet.core.network.datapath.desired import Desired, DesiredSandbox, StoreServer, sandbox_name
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.nat.egress import container_fallback_rules, container_rules
from swarmnet.core.network.nat.quotas import mesh_timeouts
from swarmnet.core.result_cache import ResultCache
from swarmnet.core.text.cidr import subnet_of
from swarmnet.worker.network.dns.resolver_alias import alias_table
from swarmnet.worker.network.firewall.namespace_tables import FixedTable, NamespaceTables
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.conntrack_settings import table_size
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.overlay.neighbours import quota_rules
from swarmnet.worker.network.policy import cut_off

GATEWAY_BRIDGE: Final = "docker_gwbridge"


class FixedTables:
    """Declares each sandbox's fixed tables to their owner."""

    def __init__(self, tables: NamespaceTables) -> None:
        self._tables = tables
        self._quotas = ResultCache(_quota)
        self._open: set[str] = set()
        """The names of Docker's containers that are known to have no restrictions."""

    def update(self, desired: Desired, built: Mapping[str, tuple[Interface, ...]], host: Netlink) -> None:
        """Give the sandboxes that are `built` their tables."""
        sandboxes = {name: each for each in desired.sandboxes if (name := sandbox_name(each.id)) in built}
        self._quotas.keep_only(sandboxes)
        wanted: dict[str, list[FixedTable]] = {}
        for name, sandbox in sandboxes.items():
            if quota := self._quotas.of(name, built[name], sandbox.foreign is None):
                wanted[name] = [quota]
            if sandbox.ports:
                wanted.setdefault(name, []).append(_mesh_timeouts(table_size()))
            if sandbox.foreign and sandbox.foreign.has_resolver_aliases and (aliases := alias_table()):
                wanted.setdefault(name, []).append(aliases)
        dockers = {
            name: each for name, each in sandboxes.items() if each.foreign and each.foreign.has_gateway_bridge
        }
        self._open &= dockers.keys()
        if dockers and (bridge := rt.index_of(host, GATEWAY_BRIDGE)):
            subnets = tuple(
                subnet_of(each.address) for each in rt.list_addresses(host) if each.index == bridge
            )
            table = _restrictions(subnets, desired.vxlan_port, desired.store)
            for name, sandbox in dockers.items():
                if not self._stays_open(name, sandbox, table):
                    wanted.setdefault(name, []).append(table)
        self._tables.declare(wanted)

    def _stays_open(self, name: str, sandbox: DesiredSandbox, table: FixedTable) -> bool:
        """Report whether a container is exempt. The options of a lost network are unknown."""
        if sandbox.open_egress and name not in self._open:
            self._tables.of(name).remove(table)  # a previous worker may have installed it
            self._open.add(name)
        elif not (sandbox.open_egress or sandbox.unplugged):
            self._open.discard(name)
        return name in self._open


def _quota(interfaces: tuple[Interface, ...], narrow: bool) -> FixedTable | None:
    rules = quota_rules(interfaces, narrow=narrow)
    return FixedTable("neighbour quota", rules, is_required=False) if rules else None


@lru_cache(1)
def _mesh_timeouts(size: int) -> FixedTable:
    return FixedTable("timeouts of crowded ports", mesh_timeouts(size), is_required=False)


@lru_cache(4)
def _restrictions(subnets: Sequence[str], vxlan_port: int, store: Sequence[StoreServer]) -> FixedTable:
    return FixedTable(
        "egress restrictions",
        container_rules(subnets, vxlan_port, store),
        fallback=container_fallback_rules(subnets, vxlan_port, store),
        cut_off=partial(cut_off.from_bridge, subnets),
    )
