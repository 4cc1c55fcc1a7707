"""A safety filter between the transport and pysyncobj that corrects the library's known faults.

Each rule prevents a case, seen in tests, in which the library lost acknowledged writes or got stuck:

  1. Promises (append replies, votes, vote requests) are sent only after the journal is synced: `is_promise`.
  2. An append reply from another term is not counted, nor is a second vote from the same manager.
  3. Entries that the log already holds are removed from an append. If none is left and the log is longer,
     the log is not truncated: the library would drop acknowledged entries. The acknowledgement and the
     commit index go up to the last entry that this append verified, not to the end of the log.
  4. A rejection never asks for an index beyond the commit index plus one. The library's own choice can
     make leader and follower loop forever.
  5. Entries that do not fit on the disk are not appended. The verified prefix is acknowledged, and the
     leader resends the rest.
  6. If a leader contradicts a committed entry, Raft's safety is already lost: stop and change nothing.
"""

from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias

from swarmnet.core.errors import Internal
from swarmnet.manager.raft.entries import Entry
from swarmnet.manager.raft.storage.journal import Journal

Message: TypeAlias = dict[str, Any]
"""A message in pysyncobj's form: a dict with a "type" and that type's fields."""

_PROMISES: Final = frozenset(("next_node_idx", "response_vote", "request_vote", "introduction"))


class Position(Protocol):
    """This manager's current term, commit index and applied index."""

    @property
    def term(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Verdict:
    """The safety filter's decision on an incoming Raft message.

    Pass `message`, if any, to pysyncobj; then acknowledge the log up to the index `acknowledge`, if set.
    """

    message: Message | None
    acknowledge: int | None = None


_DROP: Final = Verdict(None)


def is_promise(message: Message) -> bool:
    """Report whether the receiver relies on the message being durable, as with a vote or an append reply."""
    return message["type"] in _PROMISES


def acknowledgement(index: int) -> Message:
    """Return an append reply that confirms that the log matches the leader's up to `index`."""
    return {"type": "next_node_idx", "next_node_idx": index + 1, "reset": False, "success": True}


class Guard:
    """Filters the Raft messages to and from pysyncobj, to correct that library's safety faults."""

    def __init__(self, journal: Journal, position: Position) -> None:
        self._journal = journal
        self._position = position
        self._voters: set[str] = set()
        self._voters_term = 0
        self._installed_index: int | None = None

    def outgoing(self, message: Message) -> Message:
        """Return the Raft message to send, with an append reply's next index capped to the verified log."""
        if message["type"] != "next_node_idx":
            return message
        next_index = message["next_node_idx"]
        if message["reset"]:
            next_index = min(next_index, self._position.commit_index + 1)
        elif self._installed_index is not None:
            next_index = min(next_index, self._installed_index + 1)
        return {**message, "next_node_idx": next_index}

    def incoming(self, node_id: str, sender_term: int, message: Message) -> Verdict:
        """Decide how to handle a member's message. Raise Internal if it conflicts with a committed entry."""
        self._installed_index = None
        match message["type"]:
            case "next_node_idx":
                return Verdict(message) if sender_term == self._position.term else _DROP
            case "response_vote":
                return Verdict(message) if self._first_vote(node_id, message["term"]) else _DROP
            case "append_entries" if message["term"] < self._position.term:
                return _DROP
            case "append_entries" if "prevLogIdx" in message:
                return self._append(message)
            case "append_entries":
                # A snapshot: the entries after it are kept, but were not compared with the leader's.
                return Verdict({**message, "commit_index": 0})
            case _:
                return Verdict(message)

    def snapshot_installed(self, index: int) -> None:
        """Record that the Raft message being handled installed a snapshot; its reply confirms `index`."""
        self._installed_index = index

    def _first_vote(self, node_id: str, term: int) -> bool:
        if term != self._voters_term:
            self._voters_term, self._voters = term, set()
        first = node_id not in self._voters
        self._voters.add(node_id)
        return first

    def _append(self, message: Message) -> Verdict:
        previous, entries = message["prevLogIdx"], message["entries"]
        end = previous + len(entries)
        start = self._journal.first.index
        if previous < start:
            # Entries up to `start` are in the snapshot, so they are committed and equal everywhere.
            if end < start:
                return self._heartbeat(message, end)
            entries = [each for each in entries if each[1] > start]
            previous, message = start, {**message, "prevLogTerm": self._journal.term_at(start)}
        if self._journal.term_at(previous) == message["prevLogTerm"]:
            held = self._held(entries)
            if held:
                previous, message = held[-1][1], {**message, "prevLogTerm": held[-1][2]}
                entries = entries[len(held) :]
            if not entries and previous < self._journal.last.index:
                return self._heartbeat(message, previous)
            self._check_conflict(entries)
            if not self._journal.has_space(sum(len(each[0]) for each in entries), len(entries)):
                return self._heartbeat(message, previous)
        return Verdict({**message, "prevLogIdx": previous, "entries": entries})

    def _held(self, entries: list[Entry]) -> list[Entry]:
        """Return the prefix of `entries` that the local Raft log already has, by index and term."""
        count = 0
        while count < len(entries) and self._journal.term_at(entries[count][1]) == entries[count][2]:
            count += 1
        return entries[:count]

    def _check_conflict(self, entries: list[Entry]) -> None:
        committed = max(self._position.commit_index, self._position.applied_index)
        if entries and entries[0][1] <= committed:
            raise Internal(
                f"the leader's log contradicts the committed entry {entries[0][1]}",
                hint="Do not delete anything. This state directory has changes that the other managers lost "
                "when one of them was restored from an older copy, and only they have the later changes. To "
                "continue with their state, run `swarmnet node rm --force` there for this manager, move its "
                "state directory away, and join again. Keep the moved directory until you have recreated "
                "what the swarm is missing.",
            )

    def _heartbeat(self, message: Message, verified: int) -> Verdict:
        """Reduce an append to a heartbeat that leaves the log unchanged and acknowledges up to `verified`."""
        beat = {
            "type": "append_entries",
            "term": message["term"],
            "commit_index": min(message["commit_index"], verified),
        }
        return Verdict(beat, verified)
