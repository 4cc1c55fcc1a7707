"""The interface of a cluster store client: get, compare-and-swap, watch and lease.

Keys are paths without outer slashes ("swarmnet/1/networks"), and values are limited by MAX_VALUE_BYTES. Every
write is a compare-and-swap. Each request to a server ends within CALL_TIMEOUT_S. A call raises Unavailable if
the store is unreachable or rejects the client, and OutcomeUnknown if a write was sent but not confirmed.
Leases outlast both errors. `connection` has the rule by which all clients recover.
"""

from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple, Protocol

from swarmnet.core.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, Unavailable
from swarmnet.core.text import hostport

CALL_TIMEOUT_S: Final = 5.0
ABSENT: Final = 0
"""The version of a key that does not exist."""
MAX_VALUE_BYTES: Final = {"etcd": 500_000, "zk": 500_000, "consul": 390_000}
"""The maximum value size by kind of store.

ZooKeeper accepts 1 MiB, etcd 1.5 MiB, and Consul requests of 512 KiB with the value in base64.
"""


class Entry(NamedTuple):
    """A value and its version, which is positive and changes with every write."""

    value: bytes
    version: int


class WatchUpdate(NamedTuple):
    """One result of a watch: all entries if `whole`, otherwise the changed ones, with None for a deletion."""

    whole: bool
    entries: Mapping[str, Entry | None]


class KeyValueStore(Protocol):
    """A client of a key-value store, such as etcd or Consul. Its methods may be called concurrently."""

    async def get(self, key: str) -> Entry | None:
        """Return the key's entry, or None if it does not exist. The read is never stale."""
        ...

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        """Return all entries whose keys have the prefix. The read is never stale."""
        ...

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        """Write a key if it is at version `expect`.

        Return the new version, or None if the version differs or the lease has expired.
        """
        ...

    async def delete(self, key: str, *, expect: int) -> bool:
        """Delete a key if it is at version `expect`, and report whether it was deleted."""
        ...

    def watch(self, prefix: str) -> AsyncGenerator[WatchUpdate]:
        """Yield all entries under the prefix and then their changes, possibly skipping intermediate values.

        Raise Unavailable if the watch breaks or the store has compacted needed changes; start a new watch
        then.
        """
        ...

    async def grant(self, ttl_s: float) -> str:
        """Create a lease. Keys written with it are deleted if it is not renewed within `ttl_s`."""
        ...

    async def keep(self, lease: str) -> bool:
        """Renew a lease for its full TTL. Return False if it has already expired."""
        ...

    async def members(self) -> set[str]:
        """Return each HOST:PORT at which the store's servers serve clients or each other.

        The result is empty if the store does not tell.
        """
        ...

    async def close(self) -> None: ...


def member_ports(addresses: Iterable[str], client_port: int = 0) -> set[str]:
    """Return each host with each port among one member's HOST:PORT `addresses`, and with `client_port`.

    A loopback or wildcard address does not say where the member is, but its port counts.

    >>> sorted(member_ports(["0.0.0.0:2379", "[2001:db8::1]:2380", "localhost:4001", "no port"]))
    ['[2001:db8::1]:2379', '[2001:db8::1]:2380', '[2001:db8::1]:4001']
    """
    hosts, ports = set(), {client_port} - {0}
    for each in addresses:
        with suppress(InvalidArgument):
            host, port = hostport.split(each, 0)
            ports.add(port)
            if _locates_member(host):
                hosts.add(host)
    return {hostport.join(host, port) for host in hosts for port in ports}


def _locates_member(host: str) -> bool:
    try:
        ip = ip_address(host)
    except ValueError:
        return host != "localhost"
    return not (ip.is_loopback or ip.is_unspecified)


def check_size(kind: str, key: str, value: bytes) -> None:
    """Raise ResourceExhausted if the value is too large for this kind of store."""
    if len(value) > MAX_VALUE_BYTES[kind]:
        raise ResourceExhausted(
            f"cluster store key {key} would have {len(value)} bytes; "
            f"{kind} allows at most {MAX_VALUE_BYTES[kind]}",
            hint="Remove networks that are no longer used, or labels that are long.",
        )


def unreachable(where: str, why: str) -> Unavailable:
    return Unavailable(
        f"cannot reach the cluster store at {where}: {why}",
        hint="Traffic continues, but nothing can be changed until the store is back. Check --cluster-store, "
        "and the TLS files and user in --cluster-store-opt.",
    )


def timed_out(where: str, within_s: float) -> Unavailable:
    """Return the error for a read from the cluster store at `where` that timed out."""
    return unreachable(where, f"no answer within {within_s:g} s")


def outcome_unknown(where: str, instead: str = "did not answer in time") -> OutcomeUnknown:
    """Return the error for a write with an unknown outcome. `instead` describes what the store did."""
    return OutcomeUnknown(
        f"the cluster store at {where} {instead}",
        hint="The change may still take effect. Check the result before retrying.",
    )
