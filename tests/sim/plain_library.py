"""Unmodified pysyncobj, stepped manually over the same network as the engine in tests/unit/raft_replay.py.

The globals that library.py replaces are restored for the duration of a test. The library uses its own
journal, meta and dump files. A kill leaves the page cache intact, as SIGKILL does.
"""

import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pysyncobj.pickle
import pytest
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, journal, replicated, serializer, syncobj
from pysyncobj.config import SERIALIZER_STATE
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from tests.unit.raft_replay import NEVER_S, SteppedCluster


def use_unpatched_library(patch: pytest.MonkeyPatch) -> None:
    """Restore the library's own globals and freeze its clock, so that nothing happens on a timer."""
    patch.setattr(syncobj, "createJournal", journal.createJournal)
    patch.setattr(syncobj, "Serializer", serializer.Serializer)
    patch.setattr(syncobj, "pickle", pysyncobj.pickle)
    patch.setattr(syncobj, "monotonicTime", lambda: 1.0)


class _Wire(Transport):  # type: ignore[misc]  # untyped
    def __init__(self, sent: Callable[[str, bytes], None]) -> None:
        super().__init__(None, None, None)
        self._sent = sent

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        self._sent(node.id, pickle.dumps(message))
        return True


class _Words(SyncObj):  # type: ignore[misc]  # untyped
    """A replicated list of words. Applying `poison` raises an error."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.applied: list[bytes] = []
        self.attempts = 0

    @replicated  # type: ignore[untyped-decorator]
    def replicate(self, word: bytes) -> None:
        self.attempts += 1
        if word == b"poison":
            raise ValueError("poison")
        self.applied.append(word)


class PlainReplica:
    """One unmodified pysyncobj node, with the same settings as the engine where they apply."""

    def __init__(self, net: PlainNet, node_id: str, folder: Path) -> None:
        self.acknowledged: list[bytes] = []
        self._wire = _Wire(lambda target, message: net.queues[node_id, target].append(message))
        conf = SyncObjConf(
            autoTick=False,
            journalFile=str(folder / f"{node_id}.journal"),
            fullDumpFile=str(folder / f"{node_id}.dump"),
            commandsWaitLeader=False,
            appendEntriesPeriod=0.1,
            raftMinTimeout=NEVER_S,
            raftMaxTimeout=2 * NEVER_S,
            connectionTimeout=3 * NEVER_S,
            leaderFallbackTimeout=NEVER_S,
        )
        others = [Node(each) for each in net.names if each != node_id]
        self.library = _Words(Node(node_id), others, conf, transport=self._wire)

    @property
    def applied(self) -> list[bytes]:
        return list(self.library.applied)

    @property
    def last(self) -> tuple[bytes, int, int]:
        """The log's last entry: command, index, term."""
        entry: tuple[bytes, int, int] = self.library._SyncObj__raftLog[-1]
        return entry

    def connect(self, other: str) -> None:
        self._wire._onNodeConnected(Node(other))

    def step(self) -> None:
        """Run the equivalent of an engine step: one tick to process input and one to send."""
        self.library.doTick(0.0)
        self.library._SyncObj__newAppendEntriesTime = 0
        self.library.doTick(0.0)

    def campaign(self) -> None:
        self.library._SyncObj__raftElectionDeadline = 0
        self.library.doTick(0.0)

    def put(self, command: bytes) -> None:
        def on_result(_result: object, reason: int) -> None:
            if reason == FAIL_REASON.SUCCESS:
                self.acknowledged.append(command)

        self.library.replicate(command, callback=on_result)
        self.step()

    def receive(self, source: str, messages: list[bytes]) -> None:
        for message in messages:
            self._wire._onMessageReceived(Node(source), pickle.loads(message))
        self.library.doTick(0.0)

    def compact(self) -> None:
        """Start taking a snapshot: the library forks."""
        self.library.forceLogCompaction()
        self.library.doTick(0.0)

    def hold_dump(self) -> int:
        """Hide the completion of the forked dump writer until `take_dump`, and return its pid."""
        held = self.library._SyncObj__serializer
        held.checkSerializing = lambda: (SERIALIZER_STATE.SERIALIZING, None)
        pid: int = held._Serializer__pid
        assert pid > 0
        return pid

    def take_dump(self) -> None:
        del self.library._SyncObj__serializer.checkSerializing

    def kill(self) -> None:
        """Drop the node but keep its files, including all writes to the mapped journal."""
        self.library._SyncObj__raftLog._destroy()

    def limit_batches(self, size: int) -> None:
        self.library.conf.appendEntriesBatchSizeBytes = size


class PlainNet(SteppedCluster[PlainReplica]):
    def __init__(self, names: str, folder: Path) -> None:
        self._folder = folder
        super().__init__(names)

    def make(self, name: str) -> PlainReplica:
        return PlainReplica(self, name, self._folder)
