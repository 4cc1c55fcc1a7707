"""Progress of a root certificate rotation."""

from __future__ import annotations

from typing import Final

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.follow import later
from swarmnet.cli.output.output import first_few
from swarmnet.core.errors import Conflict

_BAR_WIDTH: Final = 50
_MAX_NAMES: Final = 10


class RootRotation:
    """Progress of a root rotation. It is done when all nodes have new certificates and trust only the new
    root.
    """

    kinds = (control_pb2.OBJECT_KIND_CLUSTER, control_pb2.OBJECT_KIND_NODE)

    def __init__(self, cluster: types.Cluster) -> None:
        self._desired = _desired_digest(cluster)
        self._cluster = cluster
        self._nodes: dict[str, types.Node] = {}

    def load(self, manager: Manager) -> None:
        request = control_pb2.GetClusterRequest()
        self._cluster = manager.GetCluster(request).cluster
        listing = control_pb2.ListNodesRequest()
        views = manager.ListNodes(listing).nodes
        self._nodes = {view.node.meta.id: view.node for view in views}

    def absorb(self, event: control_pb2.WatchEvent) -> None:
        if event.HasField("cluster"):
            self._cluster = later(self._cluster, event.cluster)
        elif event.action == control_pb2.WatchEvent.REMOVED:
            self._nodes.pop(event.node.meta.id, None)
        else:
            self._nodes[event.node.meta.id] = later(self._nodes.get(event.node.meta.id), event.node)

    def done(self) -> bool:
        """Report whether the rotation is done. Raise Conflict if another rotation has superseded it."""
        if _desired_digest(self._cluster) != self._desired:
            raise Conflict(
                "this root certificate rotation was superseded by another one",
                hint="Run `swarmnet swarm ca` to see its progress.",
            )
        rotating = self._cluster.HasField("root_rotation")
        return not rotating and all(
            self._has_new_certificate(each) and self._trusts_only_new_root(each)
            for each in self._nodes.values()
        )

    def lines(self, *, bars: bool) -> list[str]:
        nodes = self._nodes.values()
        lines = [
            f"desired root digest: {self._desired}",
            _line(
                "rotated TLS certificates:", sum(map(self._has_new_certificate, nodes)), len(nodes), bars=bars
            ),
            _line(
                "rotated CA certificates:", sum(map(self._trusts_only_new_root, nodes)), len(nodes), bars=bars
            ),
        ]
        late = sorted(_node_label(each) for each in nodes if not self._has_new_certificate(each))
        if late:
            lines.append(f"  waiting for: {first_few(late, _MAX_NAMES)}")
        return lines

    def _has_new_certificate(self, node: types.Node) -> bool:
        return node.certificate_root == self._desired

    def _trusts_only_new_root(self, node: types.Node) -> bool:
        return list(node.trusted_roots) == [self._desired]


def _desired_digest(cluster: types.Cluster) -> str:
    return cluster.root_rotation.root_digest or cluster.root_digest


def _line(what: str, ready: int, count: int, *, bars: bool) -> str:
    if not bars:
        return f"  {what} {ready}/{count} nodes"
    filled = _BAR_WIDTH * ready // max(count, 1)
    return f"  {what:<26} [{'=' * filled + '>':<{_BAR_WIDTH + 1}}] {ready}/{count} nodes"


def _node_label(node: types.Node) -> str:
    return f"{node.hostname} (down)" if node.state == types.NODE_STATE_DOWN else node.hostname
