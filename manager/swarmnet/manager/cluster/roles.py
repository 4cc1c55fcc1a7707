"""Helpers for a node's current and desired role, and the checks before a promotion or demotion."""

import shlex
from collections.abc import Callable, Collection

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument

_TOO_OLD = "its swarmnet-worker is too old"
ROLES = (types.ROLE_MANAGER, types.ROLE_WORKER)


def check_role(role: types.Role.ValueType) -> None:
    if role not in ROLES:
        raise InvalidArgument(f"unknown role {role}", hint="Use worker or manager.")


def check_promotable(node: types.Node) -> None:
    """Raise FailedPrecondition unless the node is a ready worker whose host runs an idle manager daemon."""
    name = node.hostname
    if node.role == types.ROLE_MANAGER:
        raise FailedPrecondition(
            f"node {name} is being demoted",
            hint="Wait until `swarmnet node ls` shows it ready as a worker, then promote it.",
        )
    if node.state != types.NODE_STATE_READY:
        why = f": {node.message}" if node.message else ""
        raise FailedPrecondition(
            f"node {name} is not ready and cannot become a manager{why}",
            hint="Bring its swarmnet-worker back first: "
            f"`swarmnet node inspect --pretty {shlex.quote(name)}`.",
        )
    if not node.capabilities.manager:
        raise FailedPrecondition(
            f"node {name} cannot become a manager: {node.capabilities.manager_reason or _TOO_OLD}",
            hint="Start swarmnet-manager on that host, outside of any swarm; its worker notices within 10 s.",
        )


def check_majority(node: types.Node, left: Collection[str], reachable: Callable[[str], bool]) -> None:
    """Raise FailedPrecondition if the managers in `left`, which remain after demoting `node`,
    have no quorum."""
    if not left:
        raise FailedPrecondition(
            "attempting to demote the last manager of the swarm",
            hint="Promote another node first: `swarmnet node promote NODE`.",
        )
    up, needed = sum(map(reachable, left)), len(left) // 2 + 1
    if up < needed:
        raise FailedPrecondition(
            f"demoting {node.hostname} would leave {up} of {len(left)} managers reachable, "
            f"and a swarm of {len(left)} needs {needed} to agree",
            hint="Bring the other managers back first. Remove permanently lost ones with "
            "`swarmnet node rm --force NODE`.",
        )
