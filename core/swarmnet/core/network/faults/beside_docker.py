"""What swarmnet must do differently on a host that is in Docker's swarm (docs/beside-docker.md).

The two share default ports, and number their VXLAN networks alike. The daemons, `doctor`, `swarm init` and
`swarm join` all take their advice from here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from swarmnet.core.limits import GOSSIP_PORT, MANAGER_PORT, PLAIN_VXLAN_PORT

DOCKER_PORTS: Final = (MANAGER_PORT, GOSSIP_PORT)
"""The default ports of swarmnet's daemons on which Docker's swarm listens too."""
IMPORTED_LABEL: Final = "swarmnet.imported"
"""The label of a network that is a copy of one in Docker's swarm."""
_MANAGER_OPTION: Final = "--listen-addr 0.0.0.0:2477"
_WORKER_OPTION: Final = "--gossip-addr 0.0.0.0:7947"
_OTHER_VXLAN_PORT: Final = 4790


@dataclass(frozen=True, slots=True)
class DockerSwarm:
    """An engine's membership of Docker's swarm. Only a manager knows the swarm's networks and VXLAN port."""

    is_manager: bool = False
    vxlan_port: int = PLAIN_VXLAN_PORT

    @property
    def options(self) -> str:
        """The instructions for running both swarms on this host."""
        init = ""
        if self.vxlan_port == PLAIN_VXLAN_PORT:
            init = f" Create the swarm with `swarmnet swarm init --data-path-port {_OTHER_VXLAN_PORT}`."
        return (
            f"Beside Docker's swarm, start swarmnet-manager with `{_MANAGER_OPTION}` and swarmnet-worker "
            f"with `{_WORKER_OPTION}`; the packages read options from /etc/default/swarmnet.{init} "
            "See docs/beside-docker.md."
        )

    def conflicts(self, *, manager_port: int | None, vxlan_port: int | None) -> list[Conflict]:
        """Return the conflicts of a running swarm, whose ports are None unless this host uses them."""
        found = []
        if vxlan_port == self.vxlan_port:
            other = _OTHER_VXLAN_PORT if vxlan_port == PLAIN_VXLAN_PORT else PLAIN_VXLAN_PORT
            uses = "uses" if self.is_manager else "by default uses"
            message = (
                f"Docker's swarm {uses} UDP port {vxlan_port} too: "
                "an unencrypted network of swarmnet can break one of Docker's, and the reverse"
            )
            fix = (
                "Encrypt every network, or create the swarm again while it is empty: run "
                "`swarmnet swarm leave` with --worker and with `--manager --force`, and then "
                f"`swarmnet swarm init --data-path-port {other}`. See docs/beside-docker.md."
            )
            found.append(Conflict(message, fix, is_certain=self.is_manager))
        if manager_port == MANAGER_PORT:
            message = f"Docker needs port {MANAGER_PORT} if this host becomes a manager of its swarm"
            fix = f"Before you promote it in Docker, restart swarmnet-manager with `{_MANAGER_OPTION}`."
            found.append(Conflict(message, fix, is_certain=False))
        return found


@dataclass(frozen=True, slots=True)
class Conflict:
    message: str
    fix: str
    is_certain: bool


def swarm_of(info: Mapping[str, Any]) -> DockerSwarm | None:
    """Return the membership that an engine's `GET /info` shows. A locked or starting engine is a member."""
    swarm = info.get("Swarm") or {}
    is_gateway = str(info.get("ServerVersion")).startswith("swarmnet")
    if is_gateway or swarm.get("LocalNodeState", "") in ("", "inactive"):
        return None
    # A manager without a quorum omits the cluster, and knows no more than a worker.
    if not (cluster := swarm.get("Cluster")) or not cluster.get("ID"):
        return DockerSwarm()
    return DockerSwarm(is_manager=True, vxlan_port=cluster.get("DataPathPort") or PLAIN_VXLAN_PORT)
