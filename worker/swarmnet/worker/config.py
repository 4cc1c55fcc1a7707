"""The worker's configuration."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from swarmnet.core.secret import SecretBytes
from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.system.run_files import VIEWS_FILE

RESOLV_CONF: Final = Path("/etc/resolv.conf")


@dataclass(frozen=True, slots=True)
class Config:
    """A worker's settings, from its command line.

    `advertise` and `data_path` are IP addresses, the latter of this host. `gossip_listen` is host:port.
    `data_path_advertise` is the address at which other workers reach `data_path`; it differs only behind NAT.
    `resolv_conf` lists the upstream DNS servers for names outside the swarm.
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
    """The URL of a Docker engine for images that are not in the image store; empty for none."""
    engine: str = ""
    """The URL of the Docker engine whose network driver this worker is; empty for none."""
    resolv_conf: Path = RESOLV_CONF
    egress_subnets: tuple[str, ...] = ()
    cluster_store: StoreAddress | None = None
    """The key-value store that holds this host's networks in place of a swarm."""
    generic_resources: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    metrics: str = ""
    """The loopback host:port of the metrics server; empty to disable it."""
    cluster_store_keys: tuple[SecretBytes, ...] = ()
    """The keys that encrypt network keys in the cluster store. The first encrypts; all of them decrypt."""
    detected: frozenset[str] = frozenset()
    """The names of the address fields (`advertise`, `data_path`, `data_path_advertise`) that were detected
    automatically rather than set by the operator.
    """
    network_only: bool = False
    esp_offload: bool = False
    esp_fallback: bool = True
    interface: str = ""
    """The only interface whose addresses may replace the detected one; empty for any."""
    interface_named: bool = False
    """If set, the operator chose `interface`, so joining does not change it."""
    provisional: bool = False
    """If set, the route to the first other worker decides the detected address."""
    assumes_nat: bool = False
    """If set, `data_path` was detected only because no interface had the configured `advertise`."""
    follows_from: str = ""
    """The public address that the operator gave, if the worker follows its changes; otherwise empty."""

    @property
    def local(self) -> str:
        """The address of this host that was detected, or else `advertise`."""
        return self.data_path if "data_path" in self.detected else self.advertise

    @property
    def behind_nat(self) -> bool:
        return self.data_path_advertise != self.data_path

    def at(self, address: str) -> Config:
        """Return a copy with `address` in place of the automatically detected addresses."""
        _, port = hostport.split(self.gossip_advertise, 0)
        return replace(
            self,
            gossip_advertise=hostport.join(address if "advertise" in self.detected else self.advertise, port),
            **dict.fromkeys(self.detected, address),  # type: ignore[arg-type] # all three are strings
        )

    def at_public(self, address: str) -> Config:
        """Return a copy with another public address. Gossip moves too, unless it has its own address."""
        advertise = address if self.advertise == self.data_path_advertise else self.advertise
        gossip = hostport.join(advertise, hostport.split(self.gossip_advertise, 0)[1])
        return replace(self, advertise=advertise, gossip_advertise=gossip, data_path_advertise=address)

    @property
    def socket(self) -> Path:
        return self.run_dir / "worker.sock"

    @property
    def manager_socket(self) -> Path:
        """The socket of the manager daemon on the same host, if there is one."""
        return self.run_dir / "manager.sock"

    @property
    def endpoints(self) -> Path:
        """The file that keeps other nodes' endpoints across worker restarts."""
        return self.run_dir / "endpoints.json"

    @property
    def paths(self) -> Path:
        """The file that keeps the results of path probes across worker restarts."""
        return self.run_dir / "paths.json"

    @property
    def task_histories(self) -> Path:
        """The directory with the tasks' restart counts."""
        return self.run_dir / "task-histories"

    @property
    def containers(self) -> Path:
        """The directory that keeps the records of other runtimes' containers across worker restarts."""
        return self.run_dir / "containers"

    @property
    def retired_epochs(self) -> Path:
        """The record of the key epochs that this node must never install again."""
        return self.state_dir / "retired-epochs.json"

    @property
    def switched_networks(self) -> Path:
        """The record of the networks that this node must never send in plaintext again."""
        return self.state_dir / "switched-networks.json"

    @property
    def epoch_pair_keys(self) -> Path:
        """The directory of this worker's X25519 private keys, one for each network key that is in use."""
        return self.run_dir / "epoch-pair-keys"

    @property
    def names(self) -> Path:
        """The file that keeps the sandboxes' DNS views across worker restarts."""
        return self.run_dir / VIEWS_FILE
