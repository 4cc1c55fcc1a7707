"""The reason codes of key rotations and key events."""

from enum import StrEnum


class KeyReason(StrEnum):
    """A code in `KeyScope.reason`, `Rekeying.reason` or a key event's `reason`.

    The values are part of the state format and must never change: managers of all releases merge, number and
    evict events by them.
    """

    SCHEDULED = "scheduled"
    REQUESTED = "requested"
    SWARM_CREATED = "swarm created"
    SWARM_RECOVERED = "swarm recovered"
    NETWORK_CREATED = "network created"
    NETWORK_REMOVED = "network removed"
    NODE_JOINED = "node joined"
    NODE_REMOVED = "node removed"
    NODE_PROMOTED = "node promoted"
    NODE_DEMOTED = "node demoted"
    NODE_DRAINED_BY_FORCE = "node drained by force"
    NODE_DOWN = "node down"
    NODE_LEFT = "node left"
    NODE_RETURNED = "node returned"
    NODE_IS_WORKER = "node is a worker"
    TASK_ASSIGNED = "task assigned"
    LAST_TASK_ENDED = "last task ended"
    FORWARD_SECRECY = "forward secrecy"
    EXHAUSTED = "soft limit reached, or SAs lost"
    STATE_ROLLED_BACK = "state was rolled back"
    HOST_ROLLED_BACK = "a host was put back to an earlier moment"
