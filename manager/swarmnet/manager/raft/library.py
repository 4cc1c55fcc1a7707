"""The adapter for pysyncobj 0.3.17, and the only module that uses the library's names.

It replaces three module globals that have no setting: the journal factory, the serializer and `pickle`. It
writes five private attributes: the poller (the library has no sockets here), the time of the next append (to
replicate immediately), the followers' last response times and next indexes, and the callbacks that await a
commit. `_Library` declares those that it reads. Commands go straight into the log and out to the state
machine, bypassing the library's queue and replicated methods. A test checks that the installed source is the
one this was written for.
"""
# ruff: noqa: SLF001  the library's hooks for its owner have leading underscores

import _socket
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Any, Final, Protocol, Self, cast

from pysyncobj import SyncObj, SyncObjConf, syncobj
from pysyncobj.config import FAIL_REASON, SERIALIZER_STATE
from pysyncobj.journal import Journal as LibraryJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from swarmnet.core.errors import Internal, NotLeader, OutcomeUnknown, SwarmnetError
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.manager.raft import entries
from swarmnet.manager.raft.entries import Change, Entry
from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.snapshot import Chunk

# Importing the library replaces these two functions globally with its Windows versions.
socket.inet_ntop, socket.inet_pton = _socket.inet_ntop, _socket.inet_pton

SUPPORTED_VERSION: Final = "0.3.17"
_NEVER_S: Final = 1e9
"""The library's own election timeout, effectively infinite: candidacy.py decides when to campaign."""
_LEADER: Final[int] = syncobj._RAFT_STATE.LEADER
_APPEND_BYTES: Final = 1024 * 1024
assert _APPEND_BYTES > MAX_COMMAND_BYTES + 2, "the library would cut such an entry into pickled pieces"

Callback = Callable[[SwarmnetError | None], None]
"""Called once on the Raft thread with a request's error, or with None when the request was applied."""


@dataclass(frozen=True, slots=True)
class Tuning:
    """Raft's timeouts and log compaction thresholds.

    The election timeout lies between `election_min_s` and `election_max_s`. A broken connection to the leader
    is detected much sooner (election.py), so the timeout can be long enough for a busy machine. A leader
    without a quorum steps down after `fallback_s`. The log is compacted after `log_entries` entries, or after
    `log_age_s` if it has any. Appends to followers that the quorum does not need are deferred by `defer_s`,
    which is also the most that a failed follower can delay a write. A new commit index waits as long for an
    entry to carry it.
    """

    heartbeat_s: float = 0.15
    election_min_s: float = 0.6
    election_max_s: float = 1.2
    fallback_s: float = 1.0
    log_entries: int = 16_384
    log_age_s: float = 600.0
    defer_s: float = 0.02


class SnapshotStatus(IntEnum):
    """The state of the snapshot that is being taken. DONE and FAILED are reported once."""

    IDLE = SERIALIZER_STATE.NOT_SERIALIZING
    WRITING = SERIALIZER_STATE.SERIALIZING
    DONE = SERIALIZER_STATE.SUCCESS
    FAILED = SERIALIZER_STATE.FAILED


class Snapshots(Protocol):
    """The snapshot operations that pysyncobj needs."""

    def status(self) -> tuple[SnapshotStatus, int | None]: ...
    def take(self, previous: Entry, last: Entry) -> None: ...
    def install(self) -> tuple[Entry, Entry, Iterable[Member]]: ...
    def next_chunk(self, node_id: str) -> Chunk | None: ...
    def receive(self, chunk: Chunk) -> bool: ...
    def cancel(self, node_id: str) -> None: ...
    def __fspath__(self) -> str: ...


class Host(Protocol):
    """The callbacks that the pysyncobj Raft library invokes, on the thread that drives it."""

    def apply(self, index: int, command: bytes) -> None: ...
    def send(self, node_id: str, message: Message) -> bool: ...
    def broken(self, error: Exception) -> None: ...


class Consensus:
    """One pysyncobj node behind a typed interface. All calls and callbacks happen on one thread."""

    def __init__(
        self,
        node_id: str,
        peers: Iterable[Member],
        *,
        host: Host,
        journal: Journal,
        snapshots: Snapshots,
        tuning: Tuning,
    ) -> None:
        if VERSION != SUPPORTED_VERSION:
            raise ImportError(f"pysyncobj {VERSION} is installed; swarmnet is made for {SUPPORTED_VERSION}")
        self._journal = journal
        self._transport = _HostTransport(host)
        self._cached_for: object = None
        self._peers: Mapping[str, Member] = {}
        conf = _configuration(_HostJournal(journal, host), _HostSnapshots(snapshots, host), tuning)
        others = [_node(each) for each in peers]
        self._library = _Library(host, _node_by_id(node_id), others, conf, self._transport)

    @property
    def term(self) -> int:
        return self._library._SyncObj__raftCurrentTerm

    @property
    def commit_index(self) -> int:
        return self._library._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        return self._library._SyncObj__raftLastApplied

    @property
    def leads(self) -> bool:
        return self._library._SyncObj__raftState == _LEADER

    @property
    def leader_id(self) -> str | None:
        leader = self._library._getLeader()
        return None if leader is None else cast("str", leader.id)

    @property
    def peers(self) -> Mapping[str, Member]:
        """The other members by node ID. The same object is returned until the membership changes."""
        others = self._library._SyncObj__otherNodes
        if self._transport.changed or self._cached_for is not others:
            self._transport.changed = False
            self._cached_for, self._peers = others, {node.id: _member(node) for node in others}
        return self._peers

    def matched(self) -> dict[str, int]:
        """Return each follower's match index: the last entry that the leader knows it to have."""
        known = self._library._SyncObj__raftMatchIndex
        return {node.id: known.get(node, 0) for node in self._library._SyncObj__otherNodes}

    def can_commit(self) -> bool:
        """Report whether a quorum has entries beyond the commit index, which the next tick may commit."""
        if self.commit_index >= self._journal.entries[-1].index:
            return False
        matched = sorted(self.matched().values(), reverse=True)
        followers_needed = (len(matched) + 1) // 2
        return not matched or matched[followers_needed - 1] > self.commit_index

    def heartbeat_in_s(self) -> float:
        """Return the seconds until a leader's tick sends the next heartbeat."""
        now: float = syncobj.monotonicTime()
        return self._library._SyncObj__newAppendEntriesTime - now

    def tick(self) -> None:
        """Commit and apply entries, and send the messages that are due."""
        self._library.doTick(0.0)

    def postpone(self, by_s: float) -> None:
        """Move the followers' last response times forward after this leader was paused for `by_s` seconds."""
        heard_at = self._library._SyncObj__lastResponseTime
        for node in heard_at:
            heard_at[node] += by_s

    def append_soon(self) -> None:
        """Make the next tick replicate new entries, instead of waiting for the heartbeat period."""
        self._library._SyncObj__newAppendEntriesTime = 0

    def append(self, commands: Iterable[tuple[bytes, Callback]]) -> None:
        """Append commands to the log, each with the callback for its outcome. Leader only."""
        assert self.leads, "only a leader may create entries"
        waiting, term = self._library._SyncObj__commandsWaitingCommit, self.term
        for index, (command, callback) in enumerate(commands, self._journal.last.index + 1):
            self._journal.append(entries.command_entry(command, index, term))
            waiting[index].append((term, _adapt_callback(callback)))

    def change(self, change: Change, callback: Callback) -> None:
        """Append a membership change to the log. Leader only, one change at a time."""
        method = self._library.removeNodeFromCluster if change.remove else self._library.addNodeToCluster
        method(_node(change.member), callback=_adapt_callback(callback))
        self._library._checkCommandsToApply()

    def receive(self, node_id: str, message: Message) -> None:
        """Pass a peer's message to pysyncobj.

        The library rewinds a follower's next index at each acknowledgement, and so resends all entries in
        flight. That is undone unless the follower's disk is full. If they were lost, it rejects the next
        append.
        """
        node, next_indexes = _node_by_id(node_id), self._library._SyncObj__raftNextIndex
        before = next_indexes.get(node, 0)
        self._transport._onMessageReceived(node, message)
        if message.get("success") and not message["full"] and next_indexes.get(node, 0) < before:
            next_indexes[node] = before

    def connected(self, node_id: str) -> None:
        self._transport._onNodeConnected(_node_by_id(node_id))

    def disconnected(self, node_id: str) -> None:
        self._transport._onNodeDisconnected(_node_by_id(node_id))

    def campaign(self) -> None:
        """Start an election at the next tick, by simulating a TimeoutNow message from the leader."""
        message = {"type": "timeout_now", "term": self.term}
        self._transport._onMessageReceived(self._library._getLeader(), message)

    def observe(self, term: int) -> None:
        """Become a follower in `term` if it is newer, by simulating a vote request that cannot be granted."""
        impossible = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        if term > self.term:
            self._transport._onMessageReceived(_node_by_id(""), impossible)

    def transfer(self, node_id: str | None = None) -> bool:
        """Send TimeoutNow to the given follower, or to the most up-to-date one.

        Return False, and send nothing, if the follower does not have the whole log yet.
        """
        reasons: list[int] = []
        node = None if node_id is None else _node_by_id(node_id)
        self._library.transferLeadership(node, lambda _result, reason: reasons.append(reason))
        return reasons == [FAIL_REASON.SUCCESS]

    def compact(self) -> None:
        """Make pysyncobj take a snapshot and compact the Raft log in one of its next ticks."""
        self._library.forceLogCompaction()


def _configuration(journal: _HostJournal, snapshots: _HostSnapshots, tuning: Tuning) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        journalFile=journal,
        fullDumpFile=snapshots,
        dynamicMembershipChange=True,
        commandsWaitLeader=False,
        appendEntriesUseBatch=True,
        appendEntriesBatchSizeBytes=_APPEND_BYTES,
        appendEntriesPeriod=tuning.heartbeat_s,
        raftMinTimeout=_NEVER_S,
        raftMaxTimeout=2 * _NEVER_S,
        connectionTimeout=2 * _NEVER_S,  # unused without the library's transport, but validated
        leaderFallbackTimeout=tuning.fallback_s,
        logCompactionMinEntries=tuning.log_entries,
        logCompactionMinTime=tuning.log_age_s,
    )


class _Library(SyncObj):  # type: ignore[misc]  # untyped
    # A step reads these dozens of times, so the library's accessors are bypassed.
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int
    _SyncObj__raftState: int
    _SyncObj__raftMatchIndex: dict[Node, int]
    _SyncObj__otherNodes: set[Node]
    _SyncObj__newAppendEntriesTime: float

    def __init__(
        self, host: Host, me: Node, others: list[Node], conf: SyncObjConf, transport: Transport
    ) -> None:
        self._host = host
        super().__init__(me, others, conf, transport=transport)
        self._poller = _NoPoller()

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        """Apply state machine commands only.

        Membership changes took effect when they were appended or loaded. Applying one again would undo later
        changes in the log.
        """
        if command[0] == entries.COMMAND:
            self._host.apply(self._SyncObj__raftLastApplied + 1, entries.command_of(command))


class _HostTransport(Transport):  # type: ignore[misc]  # untyped
    def __init__(self, host: Host) -> None:
        super().__init__(None, None, None)
        self._host = host
        self.changed = True

    def addNode(self, _node: Node) -> None:
        self.changed = True

    def dropNode(self, _node: Node) -> None:
        self.changed = True

    def send(self, node: Node, message: Message) -> bool:
        return self._host.send(node.id, message)


class _HostJournal(LibraryJournal):  # type: ignore[misc]  # untyped
    """Adapts `Journal` to pysyncobj's journal interface.

    A snapshot is installed in the journal before the library sees it, so the library's `clear` and its two
    following `add` calls are only verified.
    """

    def __init__(self, journal: Journal, host: Host) -> None:
        self._journal = journal
        self._host = host
        self._expected: list[Entry] = []

    def add(self, command: bytes, idx: int, term: int) -> None:
        entry = Entry(command, idx, term)
        if self._expected:
            if entry != self._expected.pop(0):
                self._host.broken(Internal("pysyncobj installed another snapshot than it was given"))
        else:
            self._journal.append(entry)

    def clear(self) -> None:
        self._expected = self._journal.entries[:2]

    def deleteEntriesFrom(self, entry_from: int) -> None:
        self._journal.truncate(self._journal.first.index + entry_from)

    def deleteEntriesTo(self, entry_to: int) -> None:
        self._journal.trim(self._journal.first.index + entry_to)

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._journal.entries[item]

    def __len__(self) -> int:
        return len(self._journal.entries)

    def _destroy(self) -> None:
        pass

    def setRaftCommitIndex(self, index: int) -> None:
        self._journal.commit_index = index

    def getRaftCommitIndex(self) -> int:
        return self._journal.commit_index

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        self._journal.set_vote(term, vote)

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:
        return self._journal.vote


@dataclass(frozen=True, slots=True)
class _HostSnapshots(os.PathLike[str]):
    """A path-like wrapper that passes the Raft snapshot store through pysyncobj's dump file setting."""

    snapshots: Snapshots
    host: Host

    def __fspath__(self) -> str:
        return self.snapshots.__fspath__()


class _HostSerializer:
    """Adapts `Snapshots` to pysyncobj's serializer interface."""

    def __init__(self, snapshots: _HostSnapshots, *_settings: object) -> None:
        self._snapshots = snapshots.snapshots
        self._host = snapshots.host

    def checkSerializing(self) -> tuple[int, int | None]:
        return self._snapshots.status()

    def serialize(self, data: tuple[Any, ...], _index: int) -> None:
        _, last, previous, _ = data
        self._snapshots.take(previous, last)

    def deserialize(self) -> tuple[None, Entry, Entry, list[Node]]:
        try:
            previous, last, members = self._snapshots.install()
        except Exception as error:
            self._host.broken(error)
            raise
        return None, last, previous, [_node(each) for each in members]

    def getTransmissionData(self, node: Node) -> Chunk | None:
        return self._snapshots.next_chunk(node.id)

    def setTransmissionData(self, chunk: Chunk | None) -> bool:
        return chunk is not None and self._snapshots.receive(chunk)

    def cancelTransmisstion(self, node: Node) -> None:
        self._snapshots.cancel(node.id)


class _NoPoller:
    """A poller that does nothing, because pysyncobj has no sockets here."""

    def poll(self, _timeout_s: float) -> None:
        pass


class _EntryCodec:
    """A replacement for `pickle` in pysyncobj that encodes only membership changes."""

    @staticmethod
    def dumps(value: object) -> bytes:
        match value:
            case ["add" | "rem" as verb, str(), Node() as node]:
                return entries.encode_payload(Change(verb == "rem", _member(node)))
        raise TypeError("cannot encode Raft log entry: not a membership change")

    @staticmethod
    def loads(payload: bytes) -> object:
        content = entries.decode_payload(payload)
        if isinstance(content, bytes):
            raise ValueError("Raft log entry is not a membership change")  # noqa: TRY004 - a decoding error
        return ["rem" if content.remove else "add", content.member.node_id, _node(content.member)]


class _Node(str, Node):  # type: ignore[misc]  # untyped
    """A pysyncobj node that is also a str, so that the many hashes and comparisons in a step run in C."""

    __slots__ = ()

    def __new__(cls, node_id: str, **_addresses: str) -> Self:
        return super().__new__(cls, node_id)


@lru_cache(maxsize=1024)
def _node_by_id(node_id: str) -> Node:
    """Return a node without addresses, which can identify a peer but cannot be added as a member."""
    return _Node(node_id)


def _node(member: Member) -> Node:
    return _Node(member.node_id, address=member.address, raft_address=member.raft_address)


def _member(node: Node) -> Member:
    return Member(node.id, node.address, node.raft_address)


def _adapt_callback(callback: Callback) -> Callable[[object, int], None]:
    return lambda _result, reason: callback(_error_for(reason))


def _error_for(reason: int) -> SwarmnetError | None:
    """Convert a pysyncobj result code to an error, or None for success.

    Proposals are never forwarded, so a change of leader means that the proposal was not applied.
    """
    if reason == FAIL_REASON.SUCCESS:
        return None
    if reason == FAIL_REASON.UNKNOWN_OUTCOME:
        return OutcomeUnknown(
            "the change may or may not have been made",
            hint="Check its result first, or repeat it with the same request id.",
        )
    return NotLeader(
        "this manager is no longer the leader; the change was not made", hint="Retry on the new leader."
    )


syncobj.createJournal = lambda journal: journal
syncobj.Serializer = _HostSerializer
syncobj.pickle = _EntryCodec
