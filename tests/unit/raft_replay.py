"""Manually stepped engines on an in-memory network that can delay and drop messages.

Their clock is frozen and the library's timers never expire, so tests do not depend on this machine's speed.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Generic, Protocol, TypeVar

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.engine import Engine
from swarmnet.manager.raft.library import Tuning
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.raft.storage.compaction import Encode
from swarmnet.manager.raft.storage.disk import REAL_DISK, Disk
from swarmnet.manager.raft.storage.journal import LAYOUT
from swarmnet.manager.raft.storage.segments import Layout
from swarmnet.manager.raft.transport import codec

KEK = SecretBytes(b"k" * 32)
NEVER_S = 1e6
NO_TIMEOUTS = Tuning(
    election_min_s=NEVER_S,
    election_max_s=2 * NEVER_S,
    fallback_s=NEVER_S,
    heartbeat_s=NEVER_S / 10,
    defer_s=0.0,
)


def run_inline(act: Callable[[], None]) -> None:
    """Run `act` immediately, in place of another thread."""
    act()


class Stepped(Protocol):
    """One manager of a `SteppedCluster`. `acknowledged` lists the writes that it confirmed to clients."""

    acknowledged: list[bytes]

    def connect(self, other: str) -> None: ...
    def step(self) -> None: ...
    def campaign(self) -> None: ...
    def put(self, command: bytes) -> None: ...
    def receive(self, source: str, messages: list[bytes]) -> None: ...
    def kill(self) -> None: ...


P = TypeVar("P", bound=Stepped)


class Replica:
    """One manager with a real engine. `applied` is its state machine."""

    def __init__(
        self,
        net: Net,
        node_id: str,
        members: Iterable[Member],
        folder: Path,
        disk: Disk = REAL_DISK,
        layout: Layout = LAYOUT,
    ) -> None:
        self.net = net
        self.node_id = node_id
        if disk.is_folder(folder / node_id):
            self.stored = directory.open_existing(folder / node_id, KEK, disk, layout)
        else:
            at = net.joined_at.get(node_id)
            self.stored = directory.create(folder / node_id, KEK, members, disk, layout, joined_at=at)
        self.applied: list[bytes] = []
        self.acknowledged: list[bytes] = []
        self.refused: list[SwarmnetError] = []
        self.leading: list[bool] = []
        me = Member(node_id, node_id, node_id)
        self.engine = Engine(
            me,
            self.stored,
            self,
            NO_TIMEOUTS,
            clock=lambda: net.now,
            run_in_background=run_inline,
            run_on_loop=run_inline,
        )
        self.raft = self.engine._raft

    def transmit(self, messages: list[tuple[str, raft.RaftMessage]]) -> None:
        for node_id, message in messages:
            self.net.queues[self.node_id, node_id].append(message.SerializeToString())

    def apply(self, index: int, command: bytes) -> None:
        self.applied.append(command)

    def restore(self, state: bytes) -> None:
        self.applied = state.split(b"\n") if state else []

    def freeze(self, done: Callable[[Encode], None]) -> None:
        frozen = b"\n".join(self.applied)
        done(lambda: frozen)

    def elected(self, leads: bool) -> None:
        self.leading.append(leads)

    def view(
        self, leader_id: str | None, members: Mapping[str, Member], presumed_members: Mapping[str, Member]
    ) -> None:
        pass

    def on_failure(self, error: Exception) -> None:
        raise error

    def step(self) -> None:
        """Run one step that also replicates pending entries."""
        self.raft.append_soon()
        self.engine._step()

    def campaign(self) -> None:
        """Campaign as in a leadership transfer, so that peers vote even though they hear the leader."""
        self.engine._handed_over = True
        self.raft.campaign()
        self.engine._step()

    def forget_leader(self) -> None:
        """Simulate a broken connection to the leader, without campaigning."""
        self.engine._election.leader_lost(self.net.now, 1_000_000)

    def miss_leader(self) -> None:
        """Simulate an election timeout."""
        self.forget_leader()
        self.engine._election.expire(self.net.now)
        self.engine._step()

    def put(self, command: bytes) -> None:
        def on_result(error: SwarmnetError | None) -> None:
            if error is None:
                self.acknowledged.append(command)
            else:
                self.refused.append(error)

        self.engine.propose(command, on_result)
        self.engine._step()

    def connect(self, other: str) -> None:
        self.engine.connected(other)

    def receive(self, source: str, messages: list[bytes]) -> None:
        for raw in messages:
            message = raft.RaftMessage.FromString(raw)
            self.engine.received(source, message.term, codec.decode(message))
        self.engine._step()

    def kill(self) -> None:
        self.stored.close()

    def limit_batches(self, size: int) -> None:
        """Set the library's limit on the size of one append, in bytes."""
        self.raft._library.conf.appendEntriesBatchSizeBytes = size

    def read(self) -> list[bool]:
        """Start a linearizable read. Return the list to which its result will be appended."""
        answers: list[bool] = []
        self.engine.read(answers.append)
        self.engine._step()
        return answers


class SteppedCluster(Generic[P]):
    """Fully connected managers whose messages wait in `queues[source, target]` until they are delivered."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = names
        self.queues: dict[tuple[str, str], deque[bytes]] = defaultdict(deque)
        self.replicas: dict[str, P] = {}
        for name in names:
            self.start(name)

    def make(self, name: str) -> P:
        raise NotImplementedError

    def start(self, name: str) -> None:
        """Start or restart a manager from its disk."""
        replica = self.replicas[name] = self.make(name)
        for other in self.names:
            if other != name:
                replica.connect(other)

    def kill(self, names: Sequence[str]) -> None:
        """Kill these managers, and drop their queued messages."""
        for name in names:
            self.replicas.pop(name).kill()
            for link in [each for each in self.queues if name in each]:
                del self.queues[link]

    def __getitem__(self, name: str) -> P:
        return self.replicas[name]

    def deliver(self, source: str, target: str, most: int = 1_000_000) -> None:
        """Deliver up to `most` messages and let the receiver process them."""
        queue = self.queues[source, target]
        messages = [queue.popleft() for _ in range(min(most, len(queue)))]
        self.replicas[target].receive(source, messages)

    def exchange(self, one: str, other: str) -> None:
        self.deliver(one, other)
        self.deliver(other, one)

    def drop(self, source: str, targets: str) -> None:
        for target in targets:
            self.queues[source, target].clear()

    def drop_all(self) -> None:
        for queue in self.queues.values():
            queue.clear()

    def settle(self, names: Sequence[str] = "", rounds: int = 6) -> None:
        """Step these managers (default: all) and deliver their messages, for several rounds."""
        names = names or self.names
        for _ in range(rounds):
            for name in names:
                self.replicas[name].step()
            for source in names:
                for target in names:
                    if source != target:
                        self.deliver(source, target)

    def close(self) -> None:
        self.kill(list(self.replicas))


class Net(SteppedCluster[Replica]):
    """A `SteppedCluster` of real engines."""

    def __init__(
        self,
        names: Sequence[str],
        folder: Path,
        disks: Mapping[str, Disk] | None = None,
        layout: Layout = LAYOUT,
    ) -> None:
        self.now = 1000.0
        self.joined_at: dict[str, LogEnd] = {}
        self._folder = folder
        self._disks = disks or {}
        self._layout = layout
        super().__init__(names)

    def make(self, name: str) -> Replica:
        members = [Member(each, each, each) for each in self.names]
        disk = self._disks.get(name, REAL_DISK)
        return Replica(self, name, members, self._folder, disk, self._layout)
