"""What a manager is started with, and which address it tells others."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.core.text import hostport
from swarmnet.manager.raft.member import Member

ADVERTISE: Final = "--advertise-addr"


@dataclass(frozen=True, slots=True)
class Settings:
    """Addresses are host:port, except `advertise`: a host, which the ports of the listeners go with.

    `metrics` empty: none are served.
    """

    state_dir: Path
    run_dir: Path
    listen: str
    bootstrap: str
    raft: str
    advertise: str
    metrics: str = ""
    address_detected: bool = False
    """`advertise` is the host's own choice, and follows it."""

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
        """host:port at which others reach this manager's API."""
        return self._advertised(self.listen)

    @property
    def bootstrap_address(self) -> str:
        return self._advertised(self.bootstrap)

    @property
    def raft_address(self) -> str:
        """host:port at which other managers reach this one's Raft."""
        return self._advertised(self.raft)

    def _advertised(self, listener: str) -> str:
        return hostport.join(self.advertise, hostport.split(listener, 0)[1])

    @property
    def open_ports(self) -> frozenset[int]:
        """The API's ports, to which anybody may connect."""
        return frozenset(hostport.split(each, 0)[1] for each in (self.listen, self.bootstrap))

    def member(self, node_id: str) -> Member:
        """This manager as Raft's members know it."""
        return Member(node_id, self.address, self.raft_address)
