"""Names of nodes: a worker gives its own, and services are constrained to them.

Whoever has a join token could call a worker as another one is called, and be given the tasks that are meant
for that, with their secrets. So the name is that of who had it first, until an operator says otherwise.
"""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Transaction


def claim_name(transaction: Transaction, node: types.Node) -> None:
    """Called for a worker that is about to be put with a new name: notes if another worker has that name, as
    an event, too."""
    others = transaction.with_name(types.Node, node.hostname)
    node.name_taken = any(each.meta.id != node.meta.id and each.role == types.ROLE_WORKER for each in others)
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
