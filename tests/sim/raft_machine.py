"""A simulated machine: a disk that outlives its processes, and a manager's engine that runs on it."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from tests.sim.memory_disk import MemoryDisk, PowerCut
from tests.sim.raft_net import Network
from tests.sim.raft_oracle import Oracle, State
from tests.sim.raft_world import World
from tests.unit.raft_opened import files_of, keys_in

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import OutcomeUnknown, SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.engine import Engine
from swarmnet.manager.raft.entries import Entry
from swarmnet.manager.raft.library import Tuning
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.storage import directory, frames
from swarmnet.manager.raft.storage.compaction import Encode
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.segments import Layout, Segments
from swarmnet.manager.raft.transport import codec

_KEK: Final = SecretBytes(b"k" * 32)
_FOLDER: Final = Path("/raft")
_LAYOUT: Final = Layout(segment_bytes=64 * 1024, reserve_bytes=8 * 1024, frame_bytes=32 * 1024)
_WAKE_S: Final = (0.0001, 0.001)
_SNAPSHOT_S: Final = (0.001, 0.2)


class Machine:
    """One simulated machine. `process` is None while it is down; the disk survives a crash."""

    def __init__(
        self, name: str, world: World, network: Network, oracle: Oracle, tuning: Tuning, batch_bytes: int
    ) -> None:
        self.name = name
        self.world = world
        self.network = network
        self.oracle = oracle
        self.tuning = tuning
        self.batch_bytes = batch_bytes
        self.disk = MemoryDisk(Random(world.random.getrandbits(32)))
        self.process: Process | None = None
        self.restart_due = False
        self.is_recovering = False
        """True until the machine has recovered the entries that it lost in a restore."""
        self.is_unaware = False
        """True if the machine was rolled back and no peer has told it yet."""
        self._founders: list[Member] = []
        self._joined_at: LogEnd | None = None

    @property
    def is_wanted(self) -> bool:
        """True if the machine should run: it was made a member and has not been cleared since."""
        return self._founders != []

    def found(self, founders: Iterable[str], joined_at: LogEnd | None = None) -> None:
        """Start the machine. If its disk is empty, create a log with `founders` as the members."""
        self._founders = [Member(each, each, each) for each in founders]
        self._joined_at = joined_at
        self.start()

    def start(self) -> None:
        """Start the manager from its disk, unless it is running or is not a member."""
        self.restart_due = False
        if self.process is not None or not self.is_wanted:
            return
        try:
            stored = self._open()
            self.process = Process(self, stored)
        except PowerCut:
            self.world.note(self.name, "the power went while it started")
            self.disk.restart()
            return
        except OSError as error:
            self.check_disk_error(error)
            self.disk.kill()
            return
        except SwarmnetError as error:
            self.world.fail(f"{self.name} cannot start: {error.message}")
            return
        self.world.note(self.name, f"starts at entry {stored.journal.last.index}")
        self.process.begin()

    def crash(self, *, power: bool) -> None:
        if (process := self.process) is None:
            return
        self.world.note(self.name, "loses power" if power else "is killed")
        self.process, process.dead = None, True
        self.network.gone(self.name)
        if power:
            self.disk.restart()
        else:
            self.disk.kill()

    def clear(self) -> None:
        """Stop the machine and erase its disk, after its removal from the cluster."""
        self.crash(power=False)
        self._founders = []
        self.is_recovering = self.is_unaware = False
        self.disk = MemoryDisk(Random(self.world.random.getrandbits(32)))
        self.oracle.durable[self.name] = {}

    def restore_disk(self, disk: MemoryDisk) -> None:
        """Replace the stopped machine's disk with an older copy."""
        self.oracle.forgotten[self.name] = dict(self.oracle.durable[self.name])
        self.is_recovering = True
        self.disk = disk

    def suspend(self) -> Process:
        """Suspend and return the process, as a VM snapshot with memory. A new process takes over."""
        process = self.process
        assert process is not None
        self.world.note(self.name, "is set aside")
        self.process, process.suspended_since = None, self.world.now
        self.network.gone(self.name)
        self.disk = self.disk.snapshot()
        self.start()
        return process

    def restore_snapshot(self, disk: MemoryDisk, process: Process | None) -> None:
        """Restore the stopped machine from a VM snapshot: its disk, and its memory if `process` is given."""
        self.restore_disk(disk)
        self.is_unaware = True
        if process is not None:
            self.process = process
            process.resume()

    def check_disk_error(self, error: OSError) -> None:
        """Fail the simulation unless a full disk caused the error, the only valid reason for a manager to
        stop.
        """
        if self.disk.capacity_bytes > self.disk.used_bytes() + 4096:
            self.world.fail(f"{self.name} stops for its disk: {error}")
        self.world.note(self.name, f"stops: {error}")

    def _open(self) -> Storage:
        took_part = self.oracle.durable.get(self.name) or Segments.exist(self.disk, _FOLDER / "journal")
        if not took_part:
            return directory.create(
                _FOLDER, _KEK, self._founders, self.disk, _LAYOUT, joined_at=self._joined_at
            )
        return directory.open_existing(_FOLDER, _KEK, self.disk, _LAYOUT)


class Process:
    """One run of a manager. Implements results.EngineEvents, thread.StepScheduler and raft_net.Host."""

    def __init__(self, machine: Machine, stored: Storage) -> None:
        self.machine = machine
        self.name = machine.name
        self.dead = False
        self.leads = False
        self.state = State()
        self.members: Mapping[str, Member] = stored.journal.members()
        self._known = self.members
        self.suspended_since: float | None = None
        self._asleep_s = 0.0
        self._left: list[Callable[[], None]] = []
        self.paused_until = 0.0
        self.loop_free_at = 0.0
        self._world = machine.world
        self._checked = 0
        self._led_term = 0
        self._counted: Collection[str] = set(self.members)
        self._step_at: float | None = None
        self._on_loop: deque[Callable[[], None]] = deque()
        self._journal = stored.journal
        self._keys = stored.keys
        self.admission_of = stored.journal.admission_of
        _watch(stored.journal, machine)
        self.engine = Engine(
            Member(self.name, self.name, self.name),
            stored,
            self,
            machine.tuning,
            clock=self._world.clock,
            uniform=self._world.random.uniform,
            run_in_background=self.run_in_background,
            run_on_loop=self.on_loop,
            pacer=self,
        )
        self.raft = self.engine._raft
        self.raft._library.conf.appendEntriesBatchSizeBytes = machine.batch_bytes

    def begin(self) -> None:
        self.machine.network.joined(self)
        self.wake()

    def resume(self) -> None:
        """Resume a suspended process as if no time had passed, with all its connections broken."""
        assert self.suspended_since is not None
        self._asleep_s += self._world.now - self.suspended_since
        self.suspended_since, self._step_at = None, None
        left, self._left = self._left, []
        for act in left:
            act()
        for peer in self._known:
            self.disconnected(peer, refused=False)
        self.begin()

    # Time

    def wake(self) -> None:
        self._step_within(self._world.random.uniform(*_WAKE_S))

    wake_local = run = wake

    def stop(self) -> None: ...

    def run_in_background(self, work: Callable[[], None]) -> None:
        """Simulate the thread that writes snapshots."""
        self._world.after(self._world.random.uniform(*_SNAPSHOT_S), partial(self._guarded, work))

    def on_loop(self, act: Callable[[], None]) -> None:
        """Simulate the event loop: run `act` immediately, unless the loop is busy."""
        if self.dead:
            return
        if self._on_loop or self._world.now < self.loop_free_at:
            self._on_loop.append(act)
            self._world.at(max(self._world.now, self.loop_free_at), self._run_loop)
        else:
            act()

    def _run_loop(self) -> None:
        if self.suspended_since is not None:
            self._left.append(self._run_loop)
            return
        while self._on_loop and not self.dead and self._world.now >= self.loop_free_at:
            self._on_loop.popleft()()

    def _step_within(self, delay_s: float) -> None:
        when = max(self._world.now + delay_s, self.paused_until)
        if self._step_at is None or when < self._step_at:
            self._step_at = when
            self._world.at(when, partial(self._step, when))

    def _step(self, planned: float) -> None:
        if self.dead or planned != self._step_at or self.suspended_since is not None:
            return
        self._step_at = None
        if self._world.now < self.paused_until:
            self._step_within(0.0)
            return
        self._guarded(self.engine._step)
        if not self.dead:
            if self.engine.candidacy.missing():
                self.machine.is_unaware = False
            elif not self.machine.is_unaware:
                self.machine.oracle.forgotten.pop(self.name, None)
                self.machine.is_recovering &= not self._journal.complete
            self._check()
            self._step_within(self.engine._pause_s() + 0.0001)

    def _guarded(self, work: Callable[[], None]) -> None:
        """Run one thread's work. Only a disk error or power loss may end the process."""
        if self.dead:
            return
        if self.suspended_since is not None:
            self._left.append(partial(self._guarded, work))
            return
        self._world.asleep_s = self._asleep_s
        try:
            work()
        except PowerCut:
            self.machine.crash(power=True)
        except OSError as error:
            self.machine.check_disk_error(error)
            self.machine.crash(power=False)
        except Exception as error:
            self._world.fail(f"{self.name} breaks: {type(error).__name__}: {error}")
        finally:
            self._world.asleep_s = 0.0

    def _check(self) -> None:
        oracle, journal, raft_ = self.machine.oracle, self._journal, self.raft
        counted = {self.name, *raft_.peers}
        if counted != self._counted and counted != {self.name, *journal.members()}:
            self._world.fail(
                f"{self.name} counts {sorted(counted)}, its log says {sorted(journal.members())}"
            )
        if raft_.leads and raft_.term != self._led_term:
            self._led_term = raft_.term
            self._world.note(self.name, f"leads in term {raft_.term}")
            oracle.leads(self.name, raft_.term, journal)
        if journal.last.index < self._checked:
            self._world.fail(f"{self.name} drops committed entries: {journal.last.index} < {self._checked}")
        if raft_.commit_index > self._checked:
            new = range(max(self._checked + 1, journal.first.index), raft_.commit_index + 1)
            oracle.committed(
                self.name,
                journal,
                new,
                in_term=raft_.term,
                leads=raft_.leads,
                members=(self._counted, counted),
            )
            self._checked = raft_.commit_index
        self._counted = counted

    # Called by the network

    def knows(self, peer: str) -> bool:
        return peer in self._known

    def connected(self, peer: str) -> None:
        self.engine.post(partial(self.engine.connected, peer))

    def disconnected(self, peer: str, *, refused: bool) -> None:
        self.engine.post(partial(self.engine.disconnected, peer, refused=refused))

    def received(self, peer: str, message: raft.RaftMessage) -> None:
        self.engine.post(partial(self.engine.received, peer, message.term, codec.decode(message)))

    # Called by the engine

    def transmit(self, messages: list[tuple[str, raft.RaftMessage]]) -> None:
        for target, message in messages:
            self.machine.network.send(self.name, target, message)

    def apply(self, index: int, command: bytes) -> None:
        self.machine.oracle.applied(self.name, self.state, index, command)

    def restore(self, state: bytes) -> None:
        self.state = State.decode(state)
        self._world.note(self.name, f"restores {self.state.index}")
        self.machine.oracle.restored(self.name, self.state)

    def freeze(self, done: Callable[[Encode], None]) -> None:
        frozen = self.state.encode()
        done(lambda: frozen)

    def elected(self, leads: bool) -> None:
        self.leads = leads

    def view(
        self, leader_id: str | None, members: Mapping[str, Member], presumed_members: Mapping[str, Member]
    ) -> None:
        self.members = members
        self._known = {**members, **presumed_members}
        self.machine.network.placed(self.name)

    def on_failure(self, error: Exception) -> None:
        self._world.fail(f"{self.name} cannot take over what was agreed on: {error!r}")

    # Erasure checks

    def renew_data_key(self) -> None:
        self.engine.post(self.engine.renew_data_key)

    @property
    def data_key(self) -> int:
        """The number of the newest data key."""
        return self._keys.newest.number

    @property
    def keys_to_destroy(self) -> int:
        return len(self._keys.old)

    def has_old_data(self) -> bool:
        """Report whether the disk holds an entry that was applied before the newest data key was made."""
        disk, newest = self.machine.disk, self._keys.newest
        for path, raw in files_of(_FOLDER, disk).items():
            if path.parent.name == "journal" and not path.name.startswith("spare"):
                bodies = frames.read(path, raw, keys_in(_FOLDER, _KEK, disk)).bodies
                records = [each for body in bodies for each in raft.RaftJournalFrame.FromString(body).records]
                if any(0 < each.entry.index <= newest.made_at for each in records):
                    return True
        return False

    # Client operations

    def propose(self, command: bytes) -> None:
        def on_result(error: SwarmnetError | None) -> None:
            if error is None:
                self.machine.oracle.acknowledge(command, self.state.index)
            elif not isinstance(error, OutcomeUnknown):
                self.machine.oracle.reject(command)

        self.engine.post(partial(self.engine.propose, command, on_result))

    def read(self) -> None:
        floor = self.machine.oracle.shown_index

        def on_result(current: bool) -> None:
            if current:
                self.machine.oracle.read(self.name, self.state, floor)

        self.engine.post(partial(self.engine.read, on_result))


def _watch(journal: Journal, machine: Machine) -> None:
    """Patch the journal to report its appends and syncs to the oracle."""
    append, sync = journal.append, journal.sync

    def watched_append(entry: Entry) -> None:
        machine.oracle.appended(machine.name, entry)
        append(entry)

    def watched_sync() -> None:
        dirty = journal.dirty
        sync()
        if dirty:
            machine.oracle.synced(machine.name, journal)

    journal.append, journal.sync = watched_append, watched_sync  # type: ignore[method-assign]
    machine.oracle.synced(machine.name, journal)
