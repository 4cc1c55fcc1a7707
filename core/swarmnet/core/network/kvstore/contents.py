"""The records of a cluster store, indexed by networks, hosts and endpoints.

Times are seconds on a monotonic clock that stops while the store is unreachable.
"""

from typing import Final

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.network.addressing.addresses import TakenAddresses
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.kvstore.claims import Claim, Claimant, claimant, mark_of
from swarmnet.core.network.kvstore.records import Record, index_in, is_container, network_in
from swarmnet.core.text.cidr import ip_of

SILENT_S: Final = 600.0
"""The time without a lease after which others may take a host's names, and on a full network its addresses.

Until then, its worker may only be down for an upgrade.
"""


class Contents:
    """Records by key, and indexes of them. The attributes are read-only."""

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.networks = shared.SharedNetworks()
        self.network_ids: frozenset[str] = frozenset()
        self.freed: dict[tuple[str, str], int] = {}
        """The stamps in the table's list of freed records, by host id and endpoint id."""
        self.hosts: dict[int, shared.SharedHost] = {}
        self.present: dict[int, shared.SharedPresence] = {}
        self.endpoints: dict[str, dict[str, shared.SharedEndpoint]] = {}
        """Endpoints by network id and address."""
        self.interfaces: dict[str, dict[str, Endpoint]] = {}
        """The same as the data path sees them. A container is `serving` while it runs."""
        self.addresses = TakenAddresses()
        self.keys: dict[str, shared.SharedKeys] = {}
        self.pair_keys: dict[tuple[str, int], dict[int, bytes]] = {}
        """The hosts' public keys by network id and epoch, and then by host index."""
        self.claimants: dict[str, Claimant] = {}
        """The holder of each claimed key."""
        self._claims: dict[str, dict[str, str]] = {}
        """The endpoint id behind each claimed key, by host id."""
        self._hosts_by_id: dict[str, shared.SharedHost] = {}
        self._listed: dict[str, frozenset[int]] = {}
        self._last_stamps: dict[str, int] = {}
        self._gone_at: dict[int, float] = {}

    def host_of(self, host_id: str) -> shared.SharedHost | None:
        return self._hosts_by_id.get(host_id)

    def is_present(self, host_id: str) -> bool:
        """Report whether the host holds its lease."""
        return any(each.host_id == host_id for each in self.present.values())

    def silent_for(self, host: shared.SharedHost, now: float) -> float:
        """Return for how long this process has seen the host without a lease, or 0 if it has one."""
        return 0.0 if host.index in self.present else now - self._gone_at.get(host.index, now)

    def long_silent_hosts(self, now: float) -> list[shared.SharedHost]:
        """Return the hosts that have been silent for at least SILENT_S, the longest first."""
        silent = (each for each in self.hosts.values() if self.silent_for(each, now) >= SILENT_S)
        return sorted(silent, key=lambda each: -self.silent_for(each, now))

    def hosts_on_network(self, network_id: str) -> list[shared.SharedHost]:
        """Return the hosts that have endpoints on the network."""
        ids = {each.node_id for each in self.interfaces.get(network_id, {}).values()}
        return [self.hosts[index] for index in sorted(self.hosts) if self.hosts[index].id in ids]

    def endpoints_of_host(self, host_id: str) -> list[shared.SharedEndpoint]:
        claims = (self.records[key] for key in self._claims.get(host_id, ()))
        return [each for each in claims if isinstance(each, shared.SharedEndpoint)]

    def claims_of(self, host_id: str) -> dict[str, str]:
        """Return the store keys that reserve a host's addresses, then its names, with their endpoint ids."""
        return dict(sorted(self._claims.get(host_id, {}).items()))

    def wanted_endpoints(self) -> set[str]:
        """Return the ids of the endpoints whose addresses a present host is waiting for."""
        wanted = (key for index, host in self.hosts.items() if index in self.present for key in host.wanted)
        return {self.claimants[key].endpoint_id for key in wanted if key in self.claimants}

    def is_listed(self, holder: Claimant) -> bool:
        """Report whether an endpoint is in the list in its host's record."""
        return mark_of(holder.endpoint_id) in self._listed.get(holder.host_id, ())

    def last_stamp(self, host_id: str) -> int:
        """Return the highest stamp that a host is known to have used."""
        return self._last_stamps.get(host_id, 0)

    def _set(self, key: str, record: Record | None, now: float) -> None:
        """Replace a key's record. None deletes it."""
        if (old := self.records.pop(key, None)) is not None:
            self._remove(key, old, now, is_replaced=record is not None)
        if record is not None:
            self.records[key] = record
            self._add(key, record, now)

    def _add(self, key: str, record: Record, now: float) -> None:
        match record:
            case shared.SharedEndpoint():
                self._add_endpoint(key, record)
                self._add_claim(key, record)
            case shared.SharedName():
                self._add_claim(key, record)
            case shared.SharedPresence():
                self.present[index_in(key)] = record
            case shared.SharedHost():
                self._add_host(record, now)
            case shared.SharedKeys():
                self.keys[network_in(key)] = record
            case shared.SharedNetworks():
                self._set_networks(record)

    def _remove(self, key: str, record: Record, now: float, *, is_replaced: bool) -> None:
        match record:
            case shared.SharedEndpoint():
                self._remove_claim(key)
                if not is_replaced:  # or its address would count as freed, and the endpoints change order
                    self._remove_endpoint(key)
            case shared.SharedName():
                self._remove_claim(key)
            case shared.SharedPresence():
                del self.present[index_in(key)]
                self._gone_at[index_in(key)] = now
            case shared.SharedHost():
                self._remove_host(record)
            case shared.SharedKeys():
                del self.keys[network_in(key)]

    def _set_networks(self, networks: shared.SharedNetworks) -> None:
        self.network_ids = frozenset(each.meta.id for each in networks.networks)
        for each in self.networks.networks:
            if each.meta.id not in self.network_ids and not self.endpoints.get(each.meta.id):
                self.addresses.replace_network(each, None)
        self.networks = networks
        self.freed = {(each.host_id, each.endpoint_id): each.stamp for each in networks.freed}
        for each_freed in networks.freed:
            self._note_stamp(each_freed.host_id, each_freed.stamp)

    def _add_host(self, host: shared.SharedHost, now: float) -> None:
        self.hosts[host.index] = self._hosts_by_id[host.id] = host
        self._listed[host.id] = frozenset(host.endpoints)
        self._gone_at[host.index] = now
        self._note_stamp(host.id, host.stamp)
        for each in host.epoch_pair_keys:
            self.pair_keys.setdefault((each.network_id, each.epoch), {})[host.index] = each.key

    def _remove_host(self, host: shared.SharedHost) -> None:
        del self.hosts[host.index]
        if self._hosts_by_id.get(host.id) is host:  # otherwise it has moved to another index
            del self._hosts_by_id[host.id], self._listed[host.id]
        for epoch in {(each.network_id, each.epoch) for each in host.epoch_pair_keys}:
            del self.pair_keys[epoch][host.index]
            if not self.pair_keys[epoch]:
                del self.pair_keys[epoch]

    def _add_endpoint(self, key: str, endpoint: shared.SharedEndpoint) -> None:
        _, network_id, address = key.split("/")
        endpoints, task = self.endpoints.setdefault(network_id, {}), endpoint.task
        if address not in endpoints:
            self.addresses.replace([], [(network_id, address, False)])
        endpoints[address], (attachment,) = endpoint, task.attachments
        ip, names = ip_of(attachment.address), tuple(attachment.names)
        is_running = not is_container(endpoint) or endpoint.state == shared.SharedEndpoint.RUNNING
        interface = Endpoint(
            network_id, task.meta.id, ip, attachment.mac, task.node_id, serving=is_running, names=names
        )
        self.interfaces.setdefault(network_id, {})[address] = interface

    def _remove_endpoint(self, key: str) -> None:
        _, network_id, address = key.split("/")
        self.addresses.replace([(network_id, address, False)], [])
        del self.endpoints[network_id][address], self.interfaces[network_id][address]

    def _add_claim(self, key: str, claim: Claim) -> None:
        holder = self.claimants[key] = claimant(claim)
        self._claims.setdefault(holder.host_id, {})[key] = holder.endpoint_id
        self._note_stamp(holder.host_id, claim.stamp)

    def _remove_claim(self, key: str) -> None:
        del self._claims[self.claimants.pop(key).host_id][key]

    def _note_stamp(self, host_id: str, stamp: int) -> None:
        self._last_stamps[host_id] = max(self.last_stamp(host_id), stamp)
