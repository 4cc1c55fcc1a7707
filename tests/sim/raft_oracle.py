"""Raft's safety invariants, checked after each action of a simulated manager."""

import struct
import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from tests.sim.raft_world import World

from swarmnet.manager.raft.entries import Entry
from swarmnet.manager.raft.storage.journal import Journal

_STATE: Final = struct.Struct("<QQI")


@dataclass(slots=True)
class State:
    """A state machine that keeps its applied index and a digest of all commands in order."""

    index: int = 0
    count: int = 0
    digest: int = 0

    def encode(self) -> bytes:
        """Encode the state as a snapshot, with padding of varying length."""
        return _STATE.pack(self.index, self.count, self.digest) + bytes(self.count % 300)

    @classmethod
    def decode(cls, encoded: bytes) -> State:
        return cls(*_STATE.unpack_from(encoded)) if encoded else cls()


class Oracle:
    """Records every election, commit, applied command and client reply, and cross-checks them."""

    def __init__(self, world: World) -> None:
        self.shown_index = 0
        self.acknowledged: dict[bytes, int] = {}
        self.refused: set[bytes] = set()
        self.durable: dict[str, dict[int, int]] = {}
        self.forgotten: dict[str, dict[int, int]] = {}
        """The entries that a restored disk lost. They count towards quorums until its manager starts
        recovery.
        """
        self._world = world
        self._leaders: dict[int, str] = {}
        self._entries: dict[tuple[int, int], bytes] = {}
        self._committed: dict[int, tuple[int, int]] = {}  # index: the entry's term, the term of its commit
        self._applied: dict[int, tuple[bytes, int, int]] = {}
        self._indexes: dict[bytes, int] = {}

    # Actions of managers

    def leads(self, name: str, term: int, journal: Journal) -> None:
        """Check that a term has one leader, and that it has all entries committed in earlier terms."""
        known = self._leaders.setdefault(term, name)
        if known != name:
            self._world.fail(f"{known} and {name} both lead in term {term}")
        for index, (entry_term, in_term) in self._committed.items():
            if in_term < term and index >= journal.first.index and journal.term_at(index) != entry_term:
                self._world.fail(f"{name} leads in term {term} without the committed entry {index}")

    def appended(self, name: str, entry: Entry) -> None:
        """Check that entries with the same index and term are equal."""
        command, index, term = entry
        if self._entries.setdefault((index, term), command) != command:
            self._world.fail(f"{name} has another entry {index} of term {term}")

    def synced(self, name: str, journal: Journal) -> None:
        """Record which entries are durable on this manager's disk."""
        durable = self.durable.setdefault(name, {})
        for entry in reversed(journal.entries):
            if durable.get(entry[1]) == entry[2]:
                break
            durable[entry[1]] = entry[2]
        for index in range(journal.last.index + 1, max(durable, default=0) + 1):
            durable.pop(index, None)

    def committed(
        self,
        name: str,
        journal: Journal,
        indexes: range,
        *,
        in_term: int,
        leads: bool,
        members: Collection[Collection[str]],
    ) -> None:
        """Check that committed entries never change, and that a leader commits only what a quorum has on
        disk.

        `members` holds the member sets before and after this step.
        """
        for index in indexes:
            term = journal.term_at(index)
            if term is None:
                if index > journal.last.index:
                    self._world.fail(f"{name} commits entry {index}, which it does not have")
                continue
            if index not in self._committed and leads:
                self._check_majority(name, index, term, members)
            known, _ = self._committed.setdefault(index, (term, in_term))
            if known != term:
                self._world.fail(f"entry {index} of term {known} was committed; {name} has term {term}")

    def applied(self, name: str, state: State, index: int, command: bytes) -> None:
        """Check that all managers apply the same commands at the same indexes, each once."""
        if index <= state.index:
            self._world.fail(f"{name} applies {index} after {state.index}")
        if self._indexes.setdefault(command, index) != index:
            self._world.fail(f"{name} applies {command[:12]!r} twice: {self._indexes[command]}, {index}")
        state.index, state.count = index, state.count + 1
        state.digest = zlib.crc32(command, state.digest)
        known = self._applied.setdefault(index, (command, state.count, state.digest))
        if known != (command, state.count, state.digest):
            self._world.fail(f"{name} applies {command[:12]!r} at {index}, others {known[0][:12]!r}")

    def restored(self, name: str, state: State) -> None:
        known = self._applied.get(state.index, (b"", 0, 0))
        if known[1:] != (state.count, state.digest):
            self._world.fail(f"{name} restores a state of {state.index} that nobody had")

    # Replies to clients

    def acknowledge(self, command: bytes, applied_index: int) -> None:
        index = self._indexes.get(command)
        if index is None or index > applied_index:
            self._world.fail(f"{command[:12]!r} is acknowledged, but was not applied")
            return
        self.acknowledged[command] = index
        self.shown_index = max(self.shown_index, index)

    def reject(self, command: bytes) -> None:
        self.refused.add(command)

    def read(self, name: str, state: State, floor: int) -> None:
        """Check that a read sees everything that any client saw before the read started."""
        if state.index < floor:
            self._world.fail(f"{name} answers a read from {state.index}; {floor} was shown before")
        self.shown_index = max(self.shown_index, state.index)

    def check_final_states(self, states: Mapping[str, State]) -> None:
        """Check that all states are equal, and contain every acknowledged command and no rejected one."""
        if len({(each.index, each.count, each.digest) for each in states.values()}) != 1:
            self._world.fail(f"the managers differ: {states}")
        end = next(iter(states.values())).index
        for command, index in self.acknowledged.items():
            if index > end or self._applied[index][0] != command:
                self._world.fail(f"{command[:12]!r} was acknowledged, and is lost")
        if (made := [each for each in self.refused if each in self._indexes]) != []:
            self._world.fail(f"{made[0][:12]!r} was rejected, but was applied")

    def _check_majority(self, name: str, index: int, term: int, members: Collection[Collection[str]]) -> None:
        kept = (self.durable, self.forgotten)
        holders = {name for each in kept for name, entries in each.items() if entries.get(index) == term}
        if not any(2 * len(holders.intersection(each)) > len(each) for each in members):
            self._world.fail(f"{name} commits entry {index}, on the disks of {holders} of {members}")
