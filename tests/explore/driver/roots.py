"""Rotation of the root certificate (docs/certificates.md)."""

from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control


def rotate(swarm: Swarm, *detach: str) -> None:
    swarm.retired_tokens.add(_token(swarm))
    swarm.command("swarm", "ca", "--rotate", "--quiet", *detach)
    require_none("roots_are_replaced", [] if detach else remnants(swarm))


def remnants(swarm: Swarm) -> list[str]:
    """Describe what remains of earlier roots and join tokens."""
    cluster = swarm.api.GetCluster(control.GetClusterRequest()).cluster
    nodes = [each.node for each in swarm.api.ListNodes(control.ListNodesRequest()).nodes]
    root = cluster.root_rotation.root_digest or cluster.root_digest
    return [
        *["the root rotation is unfinished"] * cluster.HasField("root_rotation"),
        *["the join token is an old one"] * (_token(swarm) in swarm.retired_tokens),
        *(f"{e.hostname} has a certificate of another root" for e in nodes if e.certificate_root != root),
    ]


def _token(swarm: Swarm) -> str:
    return swarm.command("swarm", "join-token", "-q", "worker")
