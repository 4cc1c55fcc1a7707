"""The binary format of log entries. Nothing is ever pickled.

An entry is pysyncobj's type byte (_COMMAND_TYPE) followed, except in a no-op, by a payload. The payload
repeats the type byte, because the library strips its own before decoding, and then holds a state machine
command or a membership change. Anything else is rejected before it reaches the log.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.manager.raft.member import Member, member_of, message_of

COMMAND: Final = 0
NO_OP: Final = 1
MEMBERSHIP: Final = 2
FIRST_INDEX: Final = 1
_COMMAND_PREFIX: Final = bytes([COMMAND, COMMAND])
CHANGE_BYTES: Final = 1024
"""An upper bound on the size of an encoded membership change."""


class Entry(NamedTuple):
    """A log entry, with the fields in pysyncobj's order. It compares equal to the plain tuple."""

    command: bytes
    index: int  # type: ignore[assignment]  # Raft's term; shadows the unused tuple.index
    term: int


FIRST_ENTRY: Final = Entry(bytes([NO_OP]), FIRST_INDEX, 0)
"""The first entry of every log."""


@dataclass(frozen=True, slots=True)
class Change:
    """A membership change: the addition or removal of one member."""

    remove: bool
    member: Member


def encode_payload(content: bytes | Change) -> bytes:
    """Encode a command or a membership change as an entry's payload."""
    if isinstance(content, bytes):
        return bytes([COMMAND]) + content
    change = raft.RaftMembership(remove=content.remove, member=message_of(content.member))
    return bytes([MEMBERSHIP]) + change.SerializeToString()


def decode_payload(payload: bytes) -> bytes | Change:
    """Decode an entry's payload to a command or a membership change. Raise ValueError if it is malformed."""
    if payload[:1] == bytes([COMMAND]):
        return payload[1:]
    if payload[:1] != bytes([MEMBERSHIP]):
        raise ValueError("Raft log entry is neither a command nor a membership change")
    try:
        message = raft.RaftMembership.FromString(payload[1:])
    except DecodeError as error:
        raise ValueError("cannot decode the membership change in a Raft log entry") from error
    if not message.member.node_id:
        raise ValueError("Raft membership change has no node id")
    return Change(message.remove, member_of(message.member))


def command_entry(command: bytes, index: int, term: int) -> Entry:
    """Return the entry that holds a state machine command."""
    return Entry(_COMMAND_PREFIX + command, index, term)


def command_of(entry: bytes) -> bytes:
    """Return the state machine command in the bytes of a COMMAND entry."""
    return entry[2:]


def change_of(entry: Entry) -> Change | None:
    """Return the entry's membership change, or None if it is another kind of entry."""
    if entry.command[0] != MEMBERSHIP:
        return None
    content = decode_payload(entry.command[1:])
    return content if isinstance(content, Change) else None


def check_entry(entry: Entry) -> Entry:
    """Validate and return an entry. Raise ValueError if it is malformed and so unsafe to apply."""
    command, index, _ = entry
    if index < FIRST_INDEX or not command or len(command) > MAX_COMMAND_BYTES + 2:
        raise ValueError(f"Raft log entry has an invalid index ({index}) or size ({len(command)} bytes)")
    kind = command[0]
    if kind in (COMMAND, MEMBERSHIP):
        if command[1:2] != command[:1]:
            raise ValueError(f"Raft log entry {index} is malformed: its two type bytes differ")
        if kind == MEMBERSHIP:
            decode_payload(command[1:])
    elif command != bytes([NO_OP]):
        raise ValueError(f"Raft log entry {index} is of unknown kind {kind}")
    return entry


def without_command(entry: Entry) -> Entry:
    """Return a no-op with the entry's index and term, to mark the start of the log in a snapshot.

    The command is dropped because it may contain a secret that has since been deleted.
    """
    return Entry(bytes([NO_OP]), entry[1], entry[2])


def to_proto(entry: Entry) -> raft.RaftEntry:
    message = raft.RaftEntry()
    fill(message, entry)
    return message


def fill(message: raft.RaftEntry, entry: Entry) -> None:
    """Copy `entry` into an empty message in place, which saves a copy when the message is nested."""
    message.command, message.index, message.term = entry


def from_proto(message: raft.RaftEntry) -> Entry:
    """Convert a message to a validated entry. Raise ValueError if it is malformed."""
    return check_entry(Entry(message.command, message.index, message.term))
