"""Raft members, log positions and ages, and their protobuf conversions."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport


@dataclass(frozen=True, slots=True)
class Member:
    """A manager in Raft: its permanent node ID, and the last known host:port of its API and its Raft port."""

    node_id: str
    address: str
    raft_address: str

    def seen_at(self, address: str) -> Member:
        """Return this member with a new API address, and with its Raft port moved to the same host."""
        try:
            port = host_and_port(self.raft_address)[1]
        except OSError:
            return self
        return replace(self, address=address, raft_address=hostport.join(hostport.host_of(address), port))


@dataclass(frozen=True, slots=True)
class LogEnd:
    """The term and index of a log's last entry. A later one means a more up-to-date log (Raft, 5.4.1)."""

    term: int
    index: int

    def is_at_least(self, other: LogEnd) -> bool:
        return (self.term, self.index) >= (other.term, other.index)


class Age(NamedTuple):
    """A measure of how much a manager has written durably, with which peers detect a disk rollback.

    `since` grows each time the manager adopts a new or copied state directory (storage/directory.py).
    `written` is the journal's write counter, and `written_at_start` its value at process start. `process` is
    a random number that identifies the process.
    """

    since: int
    written: int
    written_at_start: int
    process: int

    def is_before(self, known: Age) -> bool:
        """Report whether these write counters are behind those `known` earlier, so writes were lost."""
        if self.since != known.since:
            return self.since < known.since
        # A new process must have started with all earlier writes; its own writes could hide the loss.
        return (self.written if self.process == known.process else self.written_at_start) < known.written


@dataclass(frozen=True, slots=True)
class Joined:
    """The leader's reply to a joining manager: all members, including the joiner, and the entry that added
    it.

    The joiner may have been a member before under the same node ID, and have lost its votes and
    acknowledgements. So it does not campaign until it has that entry, nor vote for a candidate without it:
    such a candidate may still rely on the former member.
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
    """Convert messages to a list of members, in which one manager may appear with several addresses."""
    return [member_of(each) for each in members]


def from_proto(members: Iterable[raft.RaftMember]) -> dict[str, Member]:
    return {each.node_id: member_of(each) for each in members}


def host_and_port(address: str) -> tuple[str, int]:
    """Split host:port. Raise OSError if the address is empty or malformed."""
    try:
        return hostport.split(address, 0)
    except InvalidArgument:
        raise OSError(f"{address!r} is not HOST:PORT" if address else "its address is not known") from None
