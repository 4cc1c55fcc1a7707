"""A manager's interface to Raft: proposals, linearizable reads and membership changes.

The state machine is only accessed on the event loop, while Raft runs on its own thread (engine.py). The
engine's results are processed in order, so proposal results, snapshots and leadership changes are always
consistent with what the state machine has applied.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import (
    FailedPrecondition,
    Internal,
    LaterRelease,
    NoLeader,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.disk_watch import DiskWatch
from swarmnet.manager.raft.engine import Engine
from swarmnet.manager.raft.entries import Change
from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.handover import LeadershipTransfer
from swarmnet.manager.raft.library import Tuning
from swarmnet.manager.raft.member import Joined, LogEnd, Member
from swarmnet.manager.raft.membership import Dialer, Membership, check_reachable
from swarmnet.manager.raft.pending import Answer, Pending, resolve, resolve_read
from swarmnet.manager.raft.results import StateMachine
from swarmnet.manager.raft.status import RaftMetrics, RaftStatus
from swarmnet.manager.raft.storage import directory as storage
from swarmnet.manager.raft.storage.compaction import Encode
from swarmnet.manager.raft.storage.disk import REAL_DISK, Disk
from swarmnet.manager.raft.storage.seal import DataKey
from swarmnet.manager.raft.storage.segments import Priority
from swarmnet.manager.raft.thread import StepBatch
from swarmnet.manager.raft.transport.manager_addresses import ManagerAddresses
from swarmnet.manager.raft.transport.service import RaftService
from swarmnet.manager.raft.transport.wire import Wire

log = structlog.get_logger()

__all__ = ["Dialer", "Member", "RaftNode", "RaftService", "Tuning", "Wire"]

_ENGINE_TIMEOUT_S: Final = 2.0


Notice = Callable[[str, str, str], None]
"""Called with a manager's id, the action of an event about nodes, and the address that the event is about."""


class RaftNode:
    """This manager's Raft node. Event loop only.

    The caller serves `servicer` on the managers' port. `wire` must already be open; `stop` closes it. The
    future `failed` gets an exception after a disk failure or a violation of Raft's safety, and the manager
    must then exit. Everything acknowledged before that is durable.
    """

    def __init__(
        self,
        stored: storage.Storage,
        machine: StateMachine,
        *,
        directory: Path,
        wire: Wire,
        dial: Dialer,
        on_leadership: Callable[[bool], None],
        on_notice: Notice,
        servicer: RaftService,
        tuning: Tuning,
    ) -> None:
        self.servicer = servicer
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._me = me = wire.me
        self._loop = asyncio.get_running_loop()
        self._machine = machine
        self._dial = dial
        self._on_leadership = on_leadership
        self._on_notice = on_notice
        self._storage = stored
        self._leads = False
        self._leader_id: str | None = None
        self.addresses = ManagerAddresses(directory, wire, stored.journal.members() | {me.node_id: me})
        self._heard_at: dict[str, float] = {}
        self._result: object = None
        self._pending = Pending()
        self._silent_s = 2 * tuning.election_max_s
        wire.bind_storage(stored)
        self._engine = Engine(me, stored, self, tuning)
        self.metrics: RaftMetrics = self._engine.metrics
        candidacy = self._engine.candidacy
        self.missing, self.duplicate_address = candidacy.missing, candidacy.duplicate_address
        self._post = StepBatch(self._loop, self._engine.post).add
        self.disk = DiskWatch(directory, lambda done: self._post(partial(self._engine.report_status, done)))
        self._membership = Membership(self._engine, self._pending)
        self._transfer = LeadershipTransfer(
            lambda node_id: self._post(partial(self._engine.transfer, node_id)), wire.is_connected
        )
        self._wire = wire
        self.duplicate_of = wire.duplicate_of

    @classmethod
    async def start(
        cls,
        *,
        wire: Wire,
        directory: Path,
        kek: SecretBytes,
        machine: StateMachine,
        dial: Dialer,
        bootstrap: bool = False,
        join: Joined | None = None,
        on_leadership: Callable[[bool], None],
        on_notice: Notice,
        servicer: RaftService,
        tuning: Tuning | None = None,
        disk: Disk = REAL_DISK,
    ) -> RaftNode:
        """Start a node: found a cluster (`bootstrap`), join one (`join`), or else resume from `directory`.

        Raise FailedPrecondition for a wrong key, a directory in use, or an existing log when founding or
        joining. Raise Internal for a damaged directory.
        """
        founders = (wire.me,) if bootstrap else join.members if join is not None else ()
        joined_at = join.at if join is not None else None
        opened = (
            partial(storage.create, directory, kek, founders, disk, joined_at=joined_at)
            if founders
            else partial(storage.open_existing, directory, kek, disk)
        )
        stored = await asyncio.to_thread(opened)
        node = cls(
            stored,
            machine,
            directory=directory,
            wire=wire,
            dial=dial,
            on_leadership=on_leadership,
            on_notice=on_notice,
            servicer=servicer,
            tuning=tuning or Tuning(),
        )
        node.servicer.participant = node
        await wire.thread.call(node._begin())
        return node

    async def _begin(self) -> None:
        self._wire.attach(self)
        self.addresses.initialize_wire()
        self._engine.run_on(self._wire.thread)

    @property
    def is_leader(self) -> bool:
        """True if this manager leads, has applied all entries of earlier terms, and has a working disk."""
        return self._leads and self.disk.fault is None

    @property
    def leader(self) -> Member | None:
        """The current leader, or None if it is unknown or silent, or if this manager's disk does not work."""
        if self.disk.fault or self._leader_id is None or not self._is_heard(self._leader_id):
            return None
        return self.addresses.members.get(self._leader_id)

    @property
    def node_id(self) -> str:
        return self._me.node_id

    @property
    def members(self) -> Mapping[str, Member]:
        """All members, including this one, by node ID."""
        return self.addresses.members

    def reachable(self, node_id: str) -> bool:
        """Report whether a manager is reachable from this one.

        A connection outlives a dead host by seconds, so between a leader and a follower a recent message is
        also required.
        """
        if node_id == self._me.node_id:
            return True
        if not self._wire.is_connected(node_id):
            return False
        return self._is_heard(node_id) or not (self._leads or node_id == self._leader_id)

    @property
    def data_key(self) -> DataKey:
        """The newest data key, which encrypts all new writes."""
        return self._storage.keys.newest

    def renew_data_key(self) -> None:
        """Start a data key rotation, which makes already deleted data unreadable on this disk."""
        self._engine.post(self._engine.renew_data_key)

    async def seal_under(self, kek: SecretBytes) -> None:
        """Re-encrypt the data keys with a new key-encryption key. Retry on ResourceExhausted or
        OutcomeUnknown.
        """
        answer = self._pending.expect(_ENGINE_TIMEOUT_S)

        def reseal() -> None:
            self._loop.call_soon_threadsafe(resolve, answer, self._storage.seal_under(kek))

        self._engine.post(reseal)
        await self._pending.wait_for(answer)

    def heard_ago_s(self, node_id: str) -> float | None:
        """Return the seconds since the last message from a manager, or None if there was none."""
        heard = self._heard_at.get(node_id)
        return None if heard is None else time.monotonic() - heard

    def check_disk(self) -> None:
        """Suspend leadership while the disk is stalled or read-only. Call this every disk_watch.CHECK_S.

        The Raft thread cannot do so, since it waits for that disk. If nobody replaced it, the leader resumes.
        """
        before, has_followers = self.disk.fault, self._leads and len(self.members) > 1
        self.disk.check(has_followers=has_followers)
        fault = self.disk.fault
        if fault and has_followers and not self.disk.is_blocked:  # idle, so its heartbeats continue
            self._post(self._engine.transfer)
        if fault is before:
            return
        if fault:
            log.error("the manager's disk takes no writes", cause=fault.value)
        else:
            log.info("the manager's disk works again")
        if self._leads:
            self._on_leadership(self.is_leader)

    async def status(self) -> RaftStatus:
        """Return the Raft status, or the last known one during a disk fault. Raise Unavailable on timeout."""
        if self.disk.fault:
            return replace(
                self.disk.status, leads=False, leader_id=None, matched={}, disk_fault=self.disk.fault
            )
        answer: Answer = asyncio.get_running_loop().create_future()
        self._post(partial(self._engine.report_status, partial(resolve, answer)))
        try:
            async with asyncio.timeout(_ENGINE_TIMEOUT_S):
                status = await answer
        except TimeoutError:
            raise Unavailable(
                f"this manager's Raft did not answer within {_ENGINE_TIMEOUT_S:g} s",
                hint="Check its log and the disk of its state directory.",
            ) from None
        assert isinstance(status, RaftStatus)
        return status if self._is_heard(status.leader_id) else replace(status, leader_id=None)

    async def sizes(self) -> storage.Sizes:
        await self.disk.measure()
        return self.disk.sizes

    async def transfer(self, node_id: str | None = None) -> str:
        """Transfer leadership to `node_id`, or to the most up-to-date follower. Return the new leader's ID.

        Raise NotLeader or NoLeader on a follower. Raise FailedPrecondition if no target is connected, and
        Unavailable on timeout; this manager then stays leader.
        """
        self._check_is_leader()
        if node_id == self._me.node_id:
            return node_id
        return await self._transfer.transfer_to(node_id, self.addresses.members)

    async def propose(
        self, command: bytes, timeout_s: float = 5.0, priority: Priority = Priority.ORDINARY
    ) -> object:
        """Replicate a command and return the result of applying it to the local state machine.

        NotLeader and NoLeader mean that it was not applied, and OutcomeUnknown that it timed out. Raise
        ResourceExhausted if it is too large or too many are queued, and Internal if the state machine raised.
        """
        if len(command) > MAX_COMMAND_BYTES:
            raise ResourceExhausted(
                f"a command of {len(command)} bytes is above the limit of {MAX_COMMAND_BYTES}",
                hint="Make the change in smaller steps.",
            )
        self._check_is_leader()
        answer = self._pending.expect(timeout_s)
        self._post(partial(self._engine.propose, command, partial(self._resolve_proposal, answer), priority))
        return await self._pending.wait_for(answer)

    async def read_barrier(self, timeout_s: float = 5.0) -> None:
        """Wait until all entries committed so far are applied locally. Raise NotLeader or NoLeader."""
        self._check_is_leader()
        answer = self._pending.expect(timeout_s)
        self._post(partial(self._engine.read, partial(resolve_read, answer)))
        try:
            await self._pending.wait_for(answer)
        except OutcomeUnknown:
            raise NoLeader from None

    async def admit(self, member: Member) -> Joined:
        """Add a joining manager, or update a member's addresses. Return once the change is appended.

        Raise NotLeader, NoLeader or OutcomeUnknown. Raise FailedPrecondition while another change is in
        progress, or if the joiner is unreachable, since it would raise the quorum without voting.
        """
        self._check_is_leader()
        if not self._update_if_member(member):
            await check_reachable(self._dial(member), member)
            await self._wire.check(member)
            await self._membership.begin(Change(remove=False, member=member))
        answer = self._pending.expect(_ENGINE_TIMEOUT_S)
        self._post(partial(self._engine.report_admission, member.node_id, partial(resolve, answer)))
        at = await self._pending.wait_for(answer)
        assert isinstance(at, LogEnd)
        return Joined(tuple({**self.addresses.members, member.node_id: member}.values()), at)

    async def remove_member(self, node_id: str) -> None:
        """Remove a member and wait until the change is committed.

        Raise NotFound, or FailedPrecondition for the only member. A leader asked to remove itself starts a
        leadership transfer and raises NotLeader; retry on the new leader.
        """
        self._check_is_leader()
        if node_id not in self.addresses.members:
            raise NotFound(f"no manager {node_id}", hint="Run `swarmnet node ls` to list the managers.")
        if not self.addresses.members.keys() - {node_id}:
            raise FailedPrecondition(
                "the only manager cannot leave the swarm",
                hint="Its state would be lost: use `swarmnet swarm leave --force` to dissolve the swarm.",
            )
        if node_id == self._me.node_id:
            self._post(self._engine.transfer)
            raise NotLeader("this manager is transferring its leadership", hint="Try again in a moment.")
        await self._membership.make(Change(remove=True, member=self.addresses.members[node_id]))

    async def hand_over(self) -> None:
        """Transfer leadership, if possible, before a shutdown. Call this while the servers still run."""
        if self._leads:
            await self._transfer.transfer_before_stop(self.addresses.members)

    async def stop(self) -> None:
        """Transfer leadership if possible, then sync the journal and stop the node."""
        await self.hand_over()
        self.servicer.participant = None
        await self._wire.thread.call(self._finish())
        await self._wire.close()
        await self.addresses.close()
        self._storage.close()
        self._pending.fail_all(OutcomeUnknown("this manager is stopping", hint="Try another manager."))

    async def _finish(self) -> None:
        self._engine.finish()

    # Called by the engine (results.EngineEvents)

    def transmit(self, messages: list[tuple[str, raft.RaftMessage]]) -> None:
        """Send messages to peers. Runs on the Raft thread."""
        self._wire.send(messages)

    def apply(self, index: int, command: bytes) -> None:
        try:
            self._result = self._machine.apply(index, command)
        except LaterRelease:  # skipping a command that others applied would make the state diverge
            raise
        except Exception as error:
            # Commands are deterministic, so every manager fails alike. Return the error and keep applying.
            log.exception("a command could not be applied", index=index)
            self._result = Internal(f"the command could not be applied: {type(error).__name__}")

    def restore(self, state: bytes) -> None:
        self._machine.restore(state)

    def freeze(self, done: Callable[[Encode], None]) -> None:
        done(self._machine.freeze())

    def elected(self, leads: bool) -> None:
        self._leads = leads
        if leads:
            self._transfer.on_elected()
        log.info("leading the swarm" if leads else "no longer leading the swarm")
        self._on_leadership(self.is_leader)

    def view(
        self, leader_id: str | None, members: Mapping[str, Member], presumed_members: Mapping[str, Member]
    ) -> None:
        self._leader_id = leader_id
        if leader_id is not None and leader_id != self._me.node_id:
            self._transfer.on_new_leader(leader_id)
        self.addresses.view(members, presumed_members)

    def on_failure(self, error: Exception) -> None:
        self._pending.fail_all(
            OutcomeUnknown(f"this manager's Raft stopped: {error}", hint="Try another manager.")
        )
        if self._leads:
            self.elected(leads=False)
        self._leader_id = None
        if not self.failed.done():
            self.failed.set_exception(error)

    # Called by the transport, on the Raft thread (wire.Events)

    def received(self, node_id: str, term: int, message: Message) -> None:
        self._heard_at[node_id] = time.monotonic()
        self._engine.enqueue_message(node_id, term, message)

    def read_finished(self) -> None:
        self._engine.step_if_pending()

    def connected(self, node_id: str) -> None:
        self._engine.post_local(partial(self._engine.connected, node_id))

    def disconnected(self, node_id: str, *, refused: bool) -> None:
        self._engine.post_local(partial(self._engine.disconnected, node_id, refused=refused))

    def duplicate_found(self, address: str) -> None:
        self._engine.post_local(partial(self._engine.candidacy.duplicate_found, address))

    def node_event(self, node_id: str, action: str, address: str) -> None:
        self._loop.call_soon_threadsafe(self._on_notice, node_id, action, address)

    def unknown_peer_seen(self, peer: Member) -> None:
        self._engine.post_local(partial(self._engine.unknown_peer_seen, peer))

    def announced(self, member: Member) -> None:
        self._loop.call_soon_threadsafe(self.addresses.announce, member)

    def addresses_reported(self, members: Sequence[Member]) -> None:
        self._loop.call_soon_threadsafe(self.addresses.add_reported, members)

    # Private methods

    def _check_is_leader(self) -> None:
        if self.failed.done():
            raise NoLeader("this manager's Raft has stopped", hint="Check its log; try another manager.")
        if self.is_leader:
            return
        leader = self.leader
        if leader is None or leader.node_id == self._me.node_id:
            raise NoLeader
        raise NotLeader("this manager is not the leader", hint=f"Retry on the leader at {leader.address}.")

    def _update_if_member(self, member: Member) -> bool:
        """Report whether `member` is already a member, and if so update its addresses."""
        if member.node_id not in self.addresses.members:
            return False
        self.addresses.announce(member)
        return True

    def _resolve_proposal(self, answer: Answer, error: SwarmnetError | None) -> None:
        """Resolve a proposal's future with its error, or with the result of the command just applied."""
        resolve(answer, self._result if error is None else error)

    def _is_heard(self, node_id: str | None) -> bool:
        """Report whether a manager was heard recently. pysyncobj keeps naming a dead leader until the next
        one.
        """
        if node_id is None or node_id == self._me.node_id:
            return True
        silent_s = self.heard_ago_s(node_id)
        return silent_s is not None and silent_s < self._silent_s
