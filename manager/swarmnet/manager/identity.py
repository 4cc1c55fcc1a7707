"""The authenticated caller of the current rpc.

The interceptor sets it from the peer's certificate, from a forwarding manager's metadata, or to an operator
for the unix socket.
"""

from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Unauthenticated
from swarmnet.core.identity.listed_keys import Credential


class CallerRole(Enum):
    """A caller's role: the OU of its certificate."""

    MANAGER = "swarmnet-manager"
    WORKER = "swarmnet-worker"
    CLIENT = "swarmnet-client"
    READER = "swarmnet-reader"
    """A read-only client."""


NODE_ROLES: Final = {CallerRole.MANAGER: types.ROLE_MANAGER, CallerRole.WORKER: types.ROLE_WORKER}


class UnlistedKey(Unauthenticated):
    """The state does not list a certificate's key. On a follower, this may be replication lag."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The authenticated caller of an rpc.

    `node_id` is a node or client id, and empty for root on a manager's host. `via` is the id of the manager
    that authenticated and forwarded the call, if any.
    """

    node_id: str
    role: CallerRole
    via: str = ""
    credential: Credential | None = field(default=None, compare=False)
    via_credential: Credential | None = field(default=None, compare=False)

    @property
    def is_client(self) -> bool:
        """True for an operator or a program, as opposed to a node."""
        return self.role in (CallerRole.CLIENT, CallerRole.READER)


_caller: ContextVar[Caller] = ContextVar("caller")


def current_caller() -> Caller:
    """Return the caller of the current rpc. Raise LookupError outside an rpc."""
    return _caller.get()


def set_caller(caller: Caller) -> None:
    _caller.set(caller)
