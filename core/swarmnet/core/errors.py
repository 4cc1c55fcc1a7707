"""The error classes of swarmnet, one per cause.

    SwarmnetError
     ├─ InvalidArgument       the request is invalid; retrying cannot help
     │   ├─ MalformedToken    the join token has the wrong format
     │   └─ UnknownOption     unknown network driver option
     ├─ NotFound              no such network, config, service, node, task or image
     ├─ AlreadyExists         the name or the swarm already exists
     ├─ FailedPrecondition    the request is valid, but the current state does not allow it
     │   ├─ InUse             another object still refers to this one
     │   ├─ SwarmLocked       this manager needs the unlock key
     │   ├─ SwarmScoped       only service tasks may join the network
     │   ├─ MissedChanges     a watch cannot resume; list everything again
     │   ├─ LaterRelease      the replicated state needs a later release
     │   ├─ NotSupportedHere  this kernel or host lacks a required feature
     │   └─ NotAManager       a cluster command was sent to a worker, or to a host outside any swarm
     ├─ Unauthenticated       the caller has no valid identity from this cluster
     │   ├─ BadToken          a well-formed join token that this cluster rejects
     │   └─ BadUnlockKey      a well-formed unlock key that does not unlock this manager
     ├─ PermissionDenied      the caller's role does not allow the call
     ├─ ResourceExhausted     a limit of core/limits.py, a full disk or an empty address pool
     ├─ Conflict              a concurrent change came first; read again and retry
     ├─ DeadlineExceeded      the call timed out; the request may or may not have been applied
     ├─ OutcomeUnknown        the request may have been applied; check, or retry with its request id
     ├─ Unavailable           a temporary failure; retry here or on another manager
     │   ├─ NoLeader          the managers have no quorum
     │   └─ NotLeader         another manager is the leader
     └─ Internal              a bug or corrupt data on disk; never retried

The message says what failed and why; `hint` says what the operator should do. Neither may contain a secret.
"""

from enum import StrEnum
from typing import ClassVar, Self


class Cause(StrEnum):
    """A stable code that narrows an error's reason. A new reason would lose its class in older clients."""

    ALREADY_MEMBER = "ALREADY_MEMBER"
    IMMUTABLE_FIELD = "IMMUTABLE_FIELD"
    INCOMPLETE_LOGS = "INCOMPLETE_LOGS"
    MEMBERSHIP_BUSY = "MEMBERSHIP_BUSY"
    NOT_LOCKED = "NOT_LOCKED"
    OLDER_MANAGER = "OLDER_MANAGER"
    SESSION_LIMIT = "SESSION_LIMIT"
    STORE_MODE = "STORE_MODE"
    TOKEN_ROLE = "TOKEN_ROLE"  # noqa: S105
    UNCONFIRMED_WORKER = "UNCONFIRMED_WORKER"
    UNKNOWN_QUESTION = "UNKNOWN_QUESTION"


class SwarmnetError(Exception):
    """Base class of all errors that reach an operator or an API client.

    `reason` is a stable identifier for programs; `status` is the name of the gRPC status code.
    """

    reason: ClassVar[str] = "INTERNAL"
    status: ClassVar[str] = "INTERNAL"

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.details: dict[str, str] = {}

    def with_details(self, /, **details: str) -> Self:
        """Add facts for programs: a `cause`, or the `kind` and `ref` of a missing object."""
        self.details.update(details)
        return self

    def __str__(self) -> str:
        return f"{self.message}\n{self.hint}" if self.hint else self.message


class InvalidArgument(SwarmnetError):
    reason = "INVALID_ARGUMENT"
    status = "INVALID_ARGUMENT"


class MalformedToken(InvalidArgument):
    reason = "MALFORMED_TOKEN"


class UnknownOption(InvalidArgument):
    reason = "UNKNOWN_OPTION"


class NotFound(SwarmnetError):
    reason = "NOT_FOUND"
    status = "NOT_FOUND"


class AlreadyExists(SwarmnetError):
    reason = "ALREADY_EXISTS"
    status = "ALREADY_EXISTS"


class FailedPrecondition(SwarmnetError):
    reason = "FAILED_PRECONDITION"
    status = "FAILED_PRECONDITION"


class InUse(FailedPrecondition):
    reason = "IN_USE"


class SwarmLocked(FailedPrecondition):
    reason = "SWARM_LOCKED"

    def __init__(self, message: str = "", *, hint: str = "") -> None:
        super().__init__(
            message
            or "Swarm is encrypted and needs to be unlocked before it can be used. Please use "
            '"swarmnet swarm unlock" to unlock it.',
            hint=hint,
        )


class SwarmScoped(FailedPrecondition):
    reason = "SWARM_SCOPED"

    @classmethod
    def of_network(cls, name: str, what: str) -> Self:
        """Return the error for a standalone container or command that tries to join a non-attachable network.

        `what` is the image and command to suggest in the hint.
        """
        import shlex  # imported late: every command loads this module

        return cls(
            f"swarm-scoped network ({name}) is not compatible with `swarmnet run` or "
            "`docker run`. This network can only be used by a swarm service.",
            hint=f"swarmnet service create --name NAME --network {shlex.quote(name)} {what}",
        )


class MissedChanges(FailedPrecondition):
    reason = "MISSED_CHANGES"


class LaterRelease(FailedPrecondition):
    reason = "LATER_RELEASE"

    def __init__(self, message: str = "", *, hint: str = "") -> None:
        super().__init__(
            message or "the swarm's state contains changes from a later release, which this one cannot apply",
            hint=hint or "Upgrade this manager. It keeps its state.",
        )


class NotSupportedHere(FailedPrecondition):
    reason = "NOT_SUPPORTED_HERE"


class NotAManager(FailedPrecondition):
    reason = "NOT_A_MANAGER"

    @classmethod
    def in_store_mode(cls) -> Self:
        """Return the error for a command that needs a swarm, on a host that uses a cluster store."""
        return cls(
            "This node is not a swarm manager. This command needs a swarm, and this host is in store mode.",
            hint="Run `swarmnet status` to see the store's cluster, or select a swarm with --context. To "
            "move this host to a swarm, see docs/store-migration.md.",
        ).with_details(cause=Cause.STORE_MODE)

    @property
    def is_store_mode(self) -> bool:
        return self.details.get("cause") == Cause.STORE_MODE


class Unauthenticated(SwarmnetError):
    reason = "UNAUTHENTICATED"
    status = "UNAUTHENTICATED"


class BadToken(Unauthenticated):
    reason = "BAD_TOKEN"


class BadUnlockKey(Unauthenticated):
    reason = "BAD_UNLOCK_KEY"


class PermissionDenied(SwarmnetError):
    reason = "PERMISSION_DENIED"
    status = "PERMISSION_DENIED"


class ResourceExhausted(SwarmnetError):
    reason = "RESOURCE_EXHAUSTED"
    status = "RESOURCE_EXHAUSTED"


class Conflict(SwarmnetError):
    reason = "CONFLICT"
    status = "ABORTED"


class DeadlineExceeded(SwarmnetError):
    reason = "DEADLINE_EXCEEDED"
    status = "DEADLINE_EXCEEDED"


class OutcomeUnknown(SwarmnetError):
    reason = "OUTCOME_UNKNOWN"
    status = "UNKNOWN"


class Unavailable(SwarmnetError):
    reason = "UNAVAILABLE"
    status = "UNAVAILABLE"


class NoLeader(Unavailable):
    reason = "NO_LEADER"

    def __init__(self, message: str = "", *, hint: str = "") -> None:
        super().__init__(
            message
            or "The swarm does not have a leader. It's possible that too few managers are online. "
            "Make sure more than half of the managers are online.",
            hint=hint,
        )


class NotLeader(Unavailable):
    reason = "NOT_LEADER"


class Internal(SwarmnetError):
    reason = "INTERNAL"


def one_line(error: str) -> str:
    """Join the lines of an error, such as its message and hint, as sentences on one line."""
    lines = [each.strip() for each in error.splitlines() if each.strip()]
    return " ".join([each if each[-1] in ".,:;?!" else f"{each}." for each in lines[:-1]] + lines[-1:])


def _with_subclasses(root: type[SwarmnetError]) -> list[type[SwarmnetError]]:
    return [root, *(leaf for child in root.__subclasses__() for leaf in _with_subclasses(child))]


BY_REASON: dict[str, type[SwarmnetError]] = {
    cls.reason: cls for cls in reversed(_with_subclasses(SwarmnetError))
}
"""Error classes by `reason`, for clients that decode a status."""
