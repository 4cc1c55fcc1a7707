"""Attachments that state format 1 stored as tasks of no service. Each stays a task until it ends."""

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import NO_SERVICE, service_mark
from swarmnet.core.store.state import Object, Transaction

log = structlog.get_logger()


def may_sign(transaction: Transaction, owner: Object) -> bool:
    """Report whether the object's endpoints may be signed: false for an attachment that imitates a service.

    Before cluster version 0.3 a worker could choose the id of its attachment. Other workers would count one
    whose id ends like a service's as a task of that service.
    """
    if not isinstance(owner, types.Task) or owner.service_id:
        return True
    mark = service_mark(owner.meta.id)
    if mark == NO_SERVICE or all(service_mark(id_) != mark for id_ in transaction.ids(types.Service)):
        return True
    log.warning(
        "not signing an attachment whose id ends like a service's", task=owner.meta.id, node=owner.node_id
    )
    return False
