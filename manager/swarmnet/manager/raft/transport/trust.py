"""Authorization of Raft connections by the key in the peer's certificate."""

from collections.abc import Callable
from enum import Enum, auto
from typing import TypeAlias

from swarmnet.manager.raft.transport.connection import Connection


class Trust(Enum):
    LISTED = auto()
    """The connection is accepted for as long as it lasts, also after the peer has renewed its key."""
    PROVISIONAL = auto()
    """This manager's state may be too old to list the key. The connection is checked with each use."""
    REFUSED = auto()


Judge: TypeAlias = Callable[[bytes, bool], Trust]
"""Takes the peer's certificate (DER), and whether the connection was accepted provisionally before."""


def check_trust(connection: Connection, judge: Judge) -> bool:
    """Report whether `judge` accepts a Raft peer's certificate key, and abort the connection if not."""
    if connection.listed:
        return True
    trust = judge(connection.peer_certificate, connection.provisional)
    connection.listed, connection.provisional = trust is Trust.LISTED, trust is Trust.PROVISIONAL
    if trust is Trust.REFUSED:
        connection.abort("the key of its certificate is not listed")
    return trust is not Trust.REFUSED
