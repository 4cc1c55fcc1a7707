"""A manager's startup settings, and the addresses that it advertises."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.core.text import hostport
from swarmnet.manager.raft.member import Member

ADVERTISE: Final = "--advertise-addr"
_ALL_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104 - compared, not bound
"""gRPC listens on both IP versions at either of these."""


@dataclass(frozen=True, slots=True)
class Settings:
    """A manager's directories and addresses.

    `advertise` is a host, which is combined with each listener's port. The other addresses are host:port. An
    empty `metrics` disables the metrics server.
    """

    state_dir: Path
    run_dir: Path
    listen: str
    bootstrap: str
    raft: str
    advertise: str
    metrics: str = ""
    address_detected: bool = False
    """If set, `advertise` was detected, not configured, and follows the host's address changes."""
    interface: str = ""
    """The only interface whose addresses may replace a detected one; empty for any."""
    interface_named: bool = False
    """If set, the operator chose `interface`, so joining does not change it."""

    @property
    def raft_dir(self) -> Path:
        return self.state_dir / "raft"

    @property
    def socket(self) -> Path:
        return self.run_dir / "manager.sock"

    @property
    def worker_socket(self) -> Path:
        """The socket of the worker on the same host, if there is one."""
        return self.run_dir / "worker.sock"

    @property
    def address(self) -> str:
        """The advertised host:port of this manager's API."""
        return self._advertised(self.listen)

    @property
    def local_address(self) -> str:
        """The host:port at which this host reaches the API, even behind NAT or without a network."""
        host, port = hostport.split(self.listen, 0)
        return hostport.join("127.0.0.1", port) if host in _ALL_ADDRESSES else self.listen

    @property
    def raft_listener(self) -> str:
        return hostport.listener_for(self.raft, self.advertise)

    @property
    def bootstrap_address(self) -> str:
        return self._advertised(self.bootstrap)

    @property
    def raft_address(self) -> str:
        """The advertised host:port of this manager's Raft listener."""
        return self._advertised(self.raft)

    def _advertised(self, listener: str) -> str:
        return hostport.join(self.advertise, hostport.split(listener, 0)[1])

    @property
    def open_ports(self) -> frozenset[int]:
        """The API and bootstrap ports, which accept connections from any host."""
        return frozenset(hostport.split(each, 0)[1] for each in (self.listen, self.bootstrap))

    def member(self, node_id: str) -> Member:
        """Return this manager's entry in the Raft member list."""
        return Member(node_id, self.address, self.raft_address)
