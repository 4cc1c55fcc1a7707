"""The states of the manager daemon, and what it reports and refuses in each."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import ClassVar, Final, TypeAlias

from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, cluster_version, describe_node, nodes_below
from swarmnet.core.errors import FailedPrecondition, NotAManager, SwarmLocked, SwarmnetError, Unavailable
from swarmnet.core.identity.certificates import validity_problem
from swarmnet.host.node.identity import Identity, SigningRequest
from swarmnet.manager.active import ActiveManager
from swarmnet.manager.ca.authority import Subject
from swarmnet.manager.server.locked_listener import LockedListener

SEE_INFO: Final = "Run `swarmnet info` to see this node's state."
_NOT_A_MANAGER: Final = "This node is not a swarm manager."


@dataclass(slots=True)
class Inactive:
    """In no swarm. `offer` has the key that was offered to this host's worker for its promotion."""

    name: ClassVar = "inactive"
    error: str = ""
    offer: SigningRequest | None = None


@dataclass(slots=True)
class Entering:
    """In no swarm yet, while an init, join or restore runs."""

    name: ClassVar = "pending"


@dataclass(slots=True)
class Locked:
    """In a swarm whose files need the unlock key."""

    name: ClassVar = "locked"
    subject: Subject | None
    listener: LockedListener


@dataclass(slots=True)
class Unusable:
    """With a swarm's files from which no manager can start. They stay untouched for the operator."""

    name: ClassVar = "error"
    cause: SwarmnetError


@dataclass(slots=True)
class Promoting:
    """With a manager's identity on disk, and joining Raft: after a promotion, or an interrupted join."""

    name: ClassVar = "pending"
    identity: Identity
    managers: tuple[str, ...]
    error: str = ""


@dataclass(slots=True)
class Active:
    """Running as a manager. `error` is the other managers' refusal of this one."""

    name: ClassVar = "active"
    manager: ActiveManager
    error: str = ""


@dataclass(slots=True)
class Stopped:
    """In a swarm, but stopped while a transition works on the state directory."""

    name: ClassVar = "pending"
    identity: Identity


@dataclass(slots=True)
class Demoted:
    """Without Raft's files and the lock, and waiting for this host's worker to take over the node."""

    name: ClassVar = "demoted"
    identity: Identity
    managers: tuple[str, ...]
    error: str = ""


DaemonState: TypeAlias = Inactive | Entering | Locked | Unusable | Promoting | Active | Stopped | Demoted


def check_usable(state: DaemonState) -> None:
    """Raise an error if the daemon has a swarm that it cannot use at present."""
    match state:
        case Locked():
            raise SwarmLocked
        case Unusable():
            raise FailedPrecondition(state.cause.message, hint=state.cause.hint)
        case Stopped():
            raise Unavailable("this manager is restarting or leaving", hint="Try again in a moment.")


def manager_of(state: DaemonState) -> ActiveManager:
    """Return the running manager, or raise an error that says why there is none."""
    if isinstance(state, Active):
        return state.manager
    check_usable(state)
    if not isinstance(state, Inactive):
        raise NotAManager(_NOT_A_MANAGER, hint=f"It is joining a swarm or changing its role. {SEE_INFO}")
    raise NotAManager(
        _NOT_A_MANAGER,
        hint="Use `swarmnet swarm init` or `swarmnet swarm join` to connect this node to a swarm "
        "and try again.",
    )


def describe(state: DaemonState) -> local_pb2.LocalInfo:
    """Return the fields of `swarmnet info` that depend on the state."""
    info = local_pb2.LocalInfo(state=state.name)
    match state:
        case Inactive():
            info.error = state.error
        case Unusable():
            info.error = str(state.cause)
        case Locked(Subject() as subject):
            info.node_id, info.cluster_id = subject.node_id, subject.cluster_id
        case Stopped(identity):
            info.node_id, info.cluster_id = identity.node_id, identity.cluster_id
        case Promoting(identity) | Demoted(identity):
            info.node_id, info.cluster_id, info.error = identity.node_id, identity.cluster_id, state.error
        case Active(manager, refusal):
            _describe_manager(info, manager, refusal)
    return info


def _describe_manager(info: local_pb2.LocalInfo, manager: ActiveManager, refusal: str) -> None:
    info.node_id, info.cluster_id = manager.node_id, manager.cluster_id
    info.manager_id = manager.peers.leader_id()
    refusal = "" if info.manager_id else refusal
    info.error = manager.blocked_reason() or _clock_error(manager.credentials) or refusal
    info.managers.extend(each.address for each in manager.peers.members().values())
    info.refused.update(manager.refused)
    state = manager.store.state
    info.cluster_version = cluster_version(state)
    if 0 < info.cluster_version < CURRENT:
        info.version_held_by.extend(map(describe_node, nodes_below(state.all(types.Node), CURRENT)))


def _clock_error(identity: Identity) -> str:
    problem = validity_problem(identity.certificate_pem, datetime.now(UTC))
    return problem and f"this manager's certificate {problem}. Set this host's clock; no restart is needed"
