"""One host's cached copy of the cluster store, parsed into networks, hosts, endpoints and keys.

shared.proto lists the keys. Entries that cannot be parsed are skipped and listed in `invalid`. Times are
seconds on a monotonic clock that stops while the store is unreachable.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addresses import TakenAddresses
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.kvstore.claims import claimant
from swarmnet.core.network.kvstore.sealing import is_earlier
from swarmnet.core.text.cidr import ip_of

ROOT: Final = "swarmnet/1/"
NETWORKS: Final = "networks"
HOSTS: Final = "hosts/"
PRESENT: Final = "present/"
KEYS: Final = "keys/"
KEEPER: Final = "keeper"
SILENT_S: Final = 600.0
"""The time for which a host without a lease keeps its addresses and names and still receives packets.

Its worker may only be down for an upgrade. Its names stop resolving immediately.
"""

Row: TypeAlias = tuple[bytes, int]
"""A value and its version."""
M = TypeVar("M", bound=Message)


class StoreCache:
    """The parsed contents of the store, with keys relative to ROOT. The attributes are read-only."""

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self.networks = shared.SharedNetworks()
        self.hosts: dict[int, shared.SharedHost] = {}
        self.present: dict[int, shared.SharedPresence] = {}
        self.endpoints: dict[str, dict[str, shared.SharedEndpoint]] = {}
        """Endpoints by network id and address."""
        self.addresses = TakenAddresses()
        self.keys: dict[str, shared.SharedKeys] = {}
        self.invalid: set[str] = set()
        self.outdated: set[str] = set()
        """The keys for which the store has an older value than the cache, which keeps the newer one."""
        self._parsed_endpoints: dict[str, dict[str, Endpoint]] = {}
        self._remote_endpoints: dict[str, tuple[Endpoint, ...]] = {}
        self._gone_at: dict[int, float] = {}
        self._claims: dict[str, dict[str, str]] = {}
        """The endpoint id behind each claimed key, by host id."""
        self._claimants: dict[str, str] = {}
        """The host that claims each key."""

    def apply(self, changes: Mapping[str, Row | None], now: float, *, whole: bool = False) -> None:
        """Apply changed entries, where None is a deletion. With `whole`, delete all others too."""
        gone = dict.fromkeys(self.rows.keys() - changes.keys()) if whole else {}
        for key, change in {**gone, **changes}.items():
            if self.rows.get(key) == change:
                continue
            row = self._newer_row(key, change)
            if row is None:
                del self.rows[key]
            else:
                self.rows[key] = row
            self._parse(key, row[0] if row is not None else None, now)

    def host_of(self, host_id: str) -> shared.SharedHost | None:
        return next((each for each in self.hosts.values() if each.id == host_id), None)

    def is_present(self, host_id: str) -> bool:
        """Report whether the host holds its lease."""
        return any(each.host_id == host_id for each in self.present.values())

    def dead_hosts(self, now: float) -> list[shared.SharedHost]:
        """Return the hosts that this cache has seen without a lease for at least SILENT_S."""
        return [
            host
            for index, host in self.hosts.items()
            if index not in self.present and now - self._gone_at.setdefault(index, now) >= SILENT_S
        ]

    def hosts_on_network(self, network_id: str) -> list[shared.SharedHost]:
        """Return the hosts that have endpoints on the network."""
        ids = {each.task.node_id for each in self.endpoints.get(network_id, {}).values()}
        return [host for host in self.hosts.values() if host.id in ids]

    def remote_endpoints(self, network_id: str, host_id: str) -> tuple[Endpoint, ...]:
        """Return the network's endpoints on other present hosts; the same object while they are unchanged."""
        entries = {each.host_id for each in self.present.values()} - {host_id}
        endpoints = tuple(
            each for each in self._parsed_endpoints.get(network_id, {}).values() if each.node_id in entries
        )
        if endpoints != self._remote_endpoints.get(network_id, ()):
            self._remote_endpoints[network_id] = endpoints
        return self._remote_endpoints.get(network_id, ())

    def endpoints_of_host(self, host_id: str) -> list[shared.SharedEndpoint]:
        return [
            endpoint
            for entries in self.endpoints.values()
            for endpoint in entries.values()
            if endpoint.task.node_id == host_id
        ]

    def claims_of(self, host_id: str) -> dict[str, str]:
        """Return the store keys that reserve a host's addresses, then its names, with their endpoint ids."""
        return dict(sorted(self._claims.get(host_id, {}).items()))

    def persistent_entries(self) -> dict[str, bytes]:
        """Return the entries that are not bound to a lease."""
        return {
            key: value
            for key, (value, _) in self.rows.items()
            if key != KEEPER and not key.startswith(PRESENT)
        }

    def _newer_row(self, key: str, row: Row | None) -> Row | None:
        """Return the store entry to cache: `row`, or the cached one if `row` has older encryption keys.

        That happens after a store is restored. Reusing an old key would repeat its ESP sequence numbers.
        """
        self.outdated.discard(key)
        known = self.rows.get(key)
        if row is None or known is None or not key.startswith(KEYS):
            return row
        with suppress(DecodeError):
            if is_earlier(row[0], known[0]):
                self.outdated.add(key)
                return known[0], row[1]
        return row

    def _parse(self, key: str, value: bytes | None, now: float) -> None:
        self.invalid.discard(key)
        try:
            self._put(key, value, now)
        except (ValueError, DecodeError):
            self.invalid.add(key)
            with suppress(ValueError):
                self._put(key, None, now)

    def _put(self, key: str, value: bytes | None, now: float) -> None:
        kind, _, rest = key.partition("/")
        match kind:
            case "networks":
                self._put_networks(_read(shared.SharedNetworks, value) or shared.SharedNetworks())
            case "hosts":
                _set_entry(self.hosts, int(rest), _read(shared.SharedHost, value), lambda each: each.index)
                self._gone_at.pop(int(rest), None)
            case "present":
                _set_entry(self.present, int(rest), _read(shared.SharedPresence, value))
                if value is None:
                    self._gone_at[int(rest)] = now
                else:
                    self._gone_at.pop(int(rest), None)
            case "endpoints":
                self._put_endpoint(rest, _read(shared.SharedEndpoint, value))
                self._put_claim(key, value)
            case "names":
                self._put_claim(key, value)
            case "keys":
                _set_entry(self.keys, rest, _read(shared.SharedKeys, value), _scope_id)
            case "keeper":
                pass
            case _:
                raise ValueError(key)

    def _put_networks(self, networks: shared.SharedNetworks) -> None:
        kept = {each.meta.id for each in networks.networks}
        for each in self.networks.networks:
            if each.meta.id not in kept and not self.endpoints.get(each.meta.id):
                self.addresses.replace_network(each, None)
        self.networks = networks

    def _put_endpoint(self, key: str, endpoint: shared.SharedEndpoint | None) -> None:
        network_id, _, address = key.partition("/")
        endpoints, parsed = (
            self.endpoints.setdefault(network_id, {}),
            self._parsed_endpoints.setdefault(network_id, {}),
        )
        before = [(network_id, address, False)] if address in endpoints else []
        if endpoint is None:
            self.addresses.replace(before, [])
            endpoints.pop(address, None)
            parsed.pop(address, None)
            return
        (attachment,) = endpoint.task.attachments
        ip = ip_of(attachment.address)
        if str(ip) != address or attachment.network_id != network_id:
            raise ValueError(address)
        endpoints[address] = endpoint
        self.addresses.replace(before, [(network_id, address, False)])
        parsed[address] = Endpoint(
            network_id, endpoint.task.meta.id, ip, attachment.mac, endpoint.task.node_id
        )

    def _put_claim(self, key: str, value: bytes | None) -> None:
        if key in self._claimants:
            del self._claims[self._claimants.pop(key)][key]
        if value is not None:
            host_id, endpoint_id = claimant(key, value)
            self._claimants[key] = host_id
            self._claims.setdefault(host_id, {})[key] = endpoint_id


K = TypeVar("K", int, str)


def _set_entry(into: dict[K, M], key: K, value: M | None, key_of: Callable[[M], K] | None = None) -> None:
    """Store `value` under `key`, or delete the key for None. Raise ValueError if `key_of(value)` differs."""
    if value is None:
        into.pop(key, None)
    elif key_of is not None and key_of(value) != key:
        raise ValueError(key)
    else:
        into[key] = value


def _scope_id(keys: shared.SharedKeys) -> str:
    return types.KeyScope.FromString(keys.scope).meta.id


def _read(kind: type[M], value: bytes | None) -> M | None:
    return kind.FromString(value) if value is not None else None
