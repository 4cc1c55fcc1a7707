"""The role that a node has or is changing to."""

from swarmnet.api.v1 import types_pb2 as types


def wanted_role(node: types.Node) -> types.Role.ValueType:
    """Return the node's desired role, or its current role if no change is pending."""
    return node.desired_role or node.role


def is_being_promoted(node: types.Node) -> bool:
    """Report whether the node is a worker that is being promoted, and so must be drained of tasks."""
    return node.role == types.ROLE_WORKER and wanted_role(node) == types.ROLE_MANAGER


def is_on_managers_host(node: types.Node) -> bool:
    """Report whether the node is a worker on a manager's host. Tasks constrained to managers run there."""
    return node.role == types.ROLE_WORKER and bool(node.host_manager_id)
