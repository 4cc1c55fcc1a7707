"""What a worker is started with."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from swarmnet.core.secret import SecretBytes
from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores.address import StoreAddress

RESOLV_CONF: Final = Path("/etc/resolv.conf")


@dataclass(frozen=True, slots=True)
class Config:
    """`advertise` and `data_path` are IP addresses of this host; `gossip_listen` is host:port.

    `resolv_conf` names the resolvers that tasks' questions go to when the swarm does not know a name.
    `data_path_advertise` is where other workers find `data_path`: another address only behind a NAT.
    """

    state_dir: Path
    run_dir: Path
    advertise: str
    data_path: str
    data_path_advertise: str
    data_path_udp: bool
    gossip_listen: str
    gossip_advertise: str
    image_store: Path
    hostname: str
    docker_host: str = ""
    """URL of a Docker engine, for images that are not in the image store; empty: none."""
    resolv_conf: Path = RESOLV_CONF
    egress_subnets: tuple[str, ...] = ()
    cluster_store: StoreAddress | None = None
    """The store that has this host's networks, instead of a swarm."""
    generic_resources: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    metrics: str = ""
    """host:port on the loopback; empty: none are served."""
    cluster_store_keys: tuple[SecretBytes, ...] = ()
    """What the keys of encrypted networks are sealed with there; the first one seals."""
    found: frozenset[str] = frozenset()
    """Which of `advertise`, `data_path` and `data_path_advertise` nobody set: these have the address that was
    detected on this host."""

    def at(self, address: str) -> Config:
        """The configuration for the same host with another address. What was named stays."""
        _, port = hostport.split(self.gossip_advertise, 0)
        return replace(
            self,
            gossip_advertise=hostport.join(address if "advertise" in self.found else self.advertise, port),
            **dict.fromkeys(self.found, address),  # type: ignore[arg-type] # all three are texts
        )

    @property
    def socket(self) -> Path:
        return self.run_dir / "worker.sock"

    @property
    def manager_socket(self) -> Path:
        """The socket of the manager daemon on the same host, if there is one."""
        return self.run_dir / "manager.sock"

    @property
    def endpoints(self) -> Path:
        """Other nodes' endpoints, for the next process on this host."""
        return self.run_dir / "endpoints.json"

    @property
    def retired_epochs(self) -> Path:
        """The record of the key epochs that this node must never install again."""
        return self.state_dir / "retired-epochs.json"

    @property
    def epoch_pair_keys(self) -> Path:
        """The folder of this worker's private pair keys for the live epochs."""
        return self.run_dir / "epoch-pair-keys"

    @property
    def names(self) -> Path:
        """What tasks could look up last, for the next process on this host."""
        return self.run_dir / "names.json"
