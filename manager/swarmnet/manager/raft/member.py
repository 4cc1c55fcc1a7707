"""A manager as Raft sees it: who it is, where, and how far it is."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport


@dataclass(frozen=True, slots=True)
class Member:
    """`node_id` is who it is, for good; the addresses (host:port) are where it was last seen: its API, and
    its Raft."""

    node_id: str
    address: str
    raft_address: str

    def seen_at(self, address: str) -> Member:
        """This manager with its API at another address. Its Raft is on the same host, at the port that it
        had."""
        try:
            port = host_and_port(self.raft_address)[1]
        except OSError:
            return self
        return replace(self, address=address, raft_address=hostport.join(hostport.host_of(address), port))


@dataclass(frozen=True, slots=True)
class LogEnd:
    """The last entry of a log. The later one holds all that was committed (Raft, 5.4.1)."""

    term: int
    index: int

    def holds_all_of(self, other: LogEnd) -> bool:
        return (self.term, self.index) >= (other.term, other.index)


class Age(NamedTuple):
    """`since`: when its directory became this manager's (storage.py); only the next time is later.

    `written`: Segments.written; `written_at_start`: that when the process started; `process`: a random
    number of it.
    """

    since: int
    written: int
    written_at_start: int
    process: int

    def is_before(self, known: Age) -> bool:
        """Whether the manager that says this went back in time, if it was `known` to be as far as that."""
        if self.since != known.since:
            return self.since < known.since
        # What another process wrote has to be there from the start: this one may have written as much since.
        return (self.written if self.process == known.process else self.written_at_start) < known.written


@dataclass(frozen=True, slots=True)
class Joined:
    """What a joiner is told: who the members are, itself among them, and at which entry it became one.

    It may have been a member before, of the same node id, and have forgotten what it promised then. So it
    neither stands for election nor votes for whoever does not have that entry: those may still count on the
    member that it was.
    """

    members: tuple[Member, ...]
    at: LogEnd


def message_of(member: Member) -> raft.RaftMember:
    return raft.RaftMember(node_id=member.node_id, address=member.address, raft_address=member.raft_address)


def member_of(message: raft.RaftMember) -> Member:
    return Member(message.node_id, message.address, message.raft_address)


def end_message(end: LogEnd) -> raft.RaftLogEnd:
    return raft.RaftLogEnd(term=end.term, index=end.index)


def end_of(message: raft.RaftLogEnd) -> LogEnd:
    return LogEnd(message.term, message.index)


def age_message(age: Age) -> raft.RaftAge:
    return raft.RaftAge(since=age.since, written=age.written, found=age.written_at_start, process=age.process)


def age_of(message: raft.RaftAge) -> Age:
    return Age(message.since, message.written, message.found, message.process)


def to_proto(members: Iterable[Member]) -> list[raft.RaftMember]:
    return [message_of(each) for each in members]


def from_messages(members: Iterable[raft.RaftMember]) -> list[Member]:
    """Several may be of one manager."""
    return [member_of(each) for each in members]


def from_proto(members: Iterable[raft.RaftMember]) -> dict[str, Member]:
    return {each.node_id: member_of(each) for each in members}


def host_and_port(address: str) -> tuple[str, int]:
    """OSError for an address that is not known, or none."""
    try:
        return hostport.split(address, 0)
    except InvalidArgument:
        raise OSError(f"{address!r} is not HOST:PORT" if address else "its address is not known") from None
