"""Who is calling: the node and role of the certificate behind the call in progress.

The server's interceptor sets it, from the peer's certificate, from the unix socket (root on this host is an
operator), or from what a fellow manager forwards.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Unauthenticated
from swarmnet.core.identity.listed_keys import Credential


class CallerRole(Enum):
    """The OU of a certificate."""

    MANAGER = "swarmnet-manager"
    WORKER = "swarmnet-worker"
    CLIENT = "swarmnet-client"
    READER = "swarmnet-reader"
    """A client that only looks."""


NODE_ROLES: Final = {CallerRole.MANAGER: types.ROLE_MANAGER, CallerRole.WORKER: types.ROLE_WORKER}


class UnlistedKey(Unauthenticated):
    """The state does not list the key of a certificate. On a follower, it may do so in a moment."""


@dataclass(frozen=True, slots=True)
class Caller:
    """`node_id`: of a node or client; empty for root on a manager's host. `via`: the manager that forwarded
    the call, if one did; it vouches for the rest."""

    node_id: str
    role: CallerRole
    via: str = ""
    credential: Credential | None = field(default=None, compare=False)
    via_credential: Credential | None = field(default=None, compare=False)

    @property
    def is_client(self) -> bool:
        """An operator or a program, and no node."""
        return self.role in (CallerRole.CLIENT, CallerRole.READER)


_caller: ContextVar[Caller] = ContextVar("caller")


def current_caller() -> Caller:
    """The caller of the rpc that this code runs for. LookupError outside of one."""
    return _caller.get()


def set_caller(caller: Caller) -> None:
    _caller.set(caller)
