"""Keeps a successor off the data of an orphan that a worker before 0.6.0 is still stopping.

Such a worker starts new tasks without waiting for unassigned ones, and does not report when those have ended.
"""

from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_6, supported_version
from swarmnet.core.limits import STOP_GRACE_PERIOD_S
from swarmnet.core.orchestrator.mounts import DataUse, data_use
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.nodes import is_lost
from swarmnet.core.orchestrator.tasks import is_placed
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds

_MARGIN_S: Final = 5.0


def orphan_wait_s(transaction: Transaction, task: types.Task, now: float) -> float:
    """Return how long an orphan of a pending task's slot may still run on an old worker that has returned."""
    if not task.spec.mounts or data_use(task.spec) is not DataUse.WRITES:
        return 0.0
    wait_s = 0.0
    last_on = {
        each.node_id: each for each in filter(is_placed, transaction.get_index(Placement).in_slot(task))
    }
    for last in last_on.values():
        node = transaction.peek(types.Node, last.node_id) if last.state == types.TASK_STATE_ORPHANED else None
        if node is not None and not is_lost(node) and supported_version(node) < V0_6:
            grace_s = seconds(last.spec.stop_grace_period) or STOP_GRACE_PERIOD_S
            wait_s = max(wait_s, grace_s + _MARGIN_S - abs(now - seconds(node.meta.updated_at)))
    return wait_s
