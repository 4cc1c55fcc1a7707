"""Protection against duplicate worker hostnames.

A worker reports its own hostname, and placement constraints match it. Anyone with a join token could
therefore take another worker's name and receive its tasks and secrets. So a name belongs to its first holder
until an operator decides otherwise.
"""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Transaction


def claim_name(transaction: Transaction, node: types.Node) -> None:
    """Set `name_taken` on a new or renamed worker, and add an audit event, if another worker has its
    hostname. Case is ignored, as it is in constraints.
    """
    name = node.hostname.lower()
    transaction.require_unchanged("node", name)
    node.name_taken = any(
        each.hostname.lower() == name and each.meta.id != node.meta.id and each.role == types.ROLE_WORKER
        for each in transaction.scan(types.Node)
    )
    if node.name_taken:
        transaction.add_event(
            types.Event(
                type=types.EVENT_TYPE_NODE,
                action="name-taken",
                subjects=[types.EventSubject(id=node.meta.id, name=node.hostname)],
                nodes=[node.meta.id],
                reason="another worker had this name first",
            )
        )
