"""An engine step does the minimum of work, and acknowledges nothing before it is durable."""

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.waiting import until
from tests.unit.raft_replay import Net

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.entries import Change
from swarmnet.manager.raft.guard import Message, acknowledgement
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.outbox import Messages, Outbox
from swarmnet.manager.raft.results import Results
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.thread import Pacer, RaftThread
from swarmnet.manager.raft.transport import codec
from swarmnet.manager.raft.transport.link import batches

HEARTBEAT: Message = {
    "type": "append_entries",
    "commit_index": 1,
    "entries": [],
    "prevLogIdx": 1,
    "prevLogTerm": 0,
}
REPLY = {**acknowledgement(3), "full": False}


class Watched:
    """Records the recipients of messages and the journal syncs, in order."""

    def __init__(self) -> None:
        self.seen: list[object] = []

    def transmit(self, messages: Messages) -> None:
        self.seen.append([node_id for node_id, _ in messages])

    def sync(self) -> None:
        self.seen.append("sync")


def test_only_promises_wait_for_the_sync_and_order_is_kept() -> None:
    watched = Watched()
    outbox = Outbox(watched, watched.sync)  # type: ignore[arg-type]  # the one method that it calls
    outbox.add("B", HEARTBEAT, 1)
    outbox.add("C", HEARTBEAT, 1)
    outbox.add("B", REPLY, 1)
    outbox.add("B", HEARTBEAT, 1)
    outbox.add("C", REPLY, 1)
    outbox.flush()
    assert watched.seen == [["B", "C"], "sync", ["B", "B", "C"]]
    outbox.flush()
    outbox.add("C", HEARTBEAT, 1)
    outbox.flush()
    assert watched.seen[3:] == [["C"]]


def test_message_to_several_peers_is_encoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[raft.RaftMessage] = []
    watched = Watched()
    monkeypatch.setattr(watched, "transmit", lambda messages: sent.extend(each for _, each in messages))
    outbox = Outbox(watched, watched.sync)  # type: ignore[arg-type]
    for node_id, message, term in (
        ("B", HEARTBEAT, 1),
        ("C", dict(HEARTBEAT), 1),
        ("C", {**HEARTBEAT, "commit_index": 2}, 1),
        ("B", {**HEARTBEAT, "commit_index": 2}, 2),
    ):
        outbox.add(node_id, message, term)
    outbox.flush()
    assert sent[0] is sent[1]
    assert [(each.term, each.append.commit_index) for each in sent] == [(1, 1), (1, 1), (1, 2), (2, 2)]


def test_large_batch_is_split() -> None:
    chunk = raft.RaftMessage(term=1, snapshot_chunk=raft.RaftSnapshotChunk(data=bytes(1_500_000)))
    decoded = [raft.RaftBatch.FromString(each) for each in batches([chunk] * 3)]
    assert [len(each.messages) for each in decoded] == [2, 1]
    assert list(batches([])) == []


def test_results_are_delivered_in_order_in_time_slices() -> None:
    done: list[int] = []
    loop: deque[Callable[[], None]] = deque()
    results = Results(loop.append, lambda error: pytest.fail(str(error)), clock=lambda: len(done) * 0.004)

    def add(*numbers: int) -> None:
        for number in numbers:
            results.add(partial(done.append, number))

    def turn() -> list[int]:
        for _ in range(len(loop)):
            loop.popleft()()
        return done

    add(1, 2, 3)
    results.flush()
    assert turn() == [1, 2]
    add(4)
    results.flush()
    add(5)
    results.end_with(partial(done.append, 6))
    assert turn() == [1, 2, 3, 4, 6]
    assert not loop


async def led_by_a(folder: Path) -> Net:
    net = Net("ABC", folder)
    net["A"].campaign()
    net.settle()
    net.drop_all()
    return net


def posted(net: Net, source: str, target: str) -> None:
    """Queue the pending messages for the target's next step, as the transport does."""
    queue, engine = net.queues[source, target], net[target].engine
    while queue:
        message = raft.RaftMessage.FromString(queue.popleft())
        engine.enqueue_message(source, message.term, codec.decode(message))


def ticks(net: Net, name: str, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records the library's ticks from now on."""
    seen: list[str] = []
    tick = net[name].raft.tick

    def watched() -> None:
        seen.append(name)
        tick()

    monkeypatch.setattr(net[name].raft, "tick", watched)
    return seen


async def test_reply_that_commits_nothing_causes_no_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = await led_by_a(tmp_path)
    seen = ticks(net, "A", monkeypatch)
    net["A"].put(b"word")
    assert len(seen) == 1, "taken into the log and sent by one tick"
    for follower in "BC":
        net.deliver("A", follower)
    posted(net, "B", "A")
    net["A"].engine._step()
    assert (net["A"].acknowledged, len(seen)) == ([b"word"], 2)
    posted(net, "C", "A")
    net["A"].engine._step()
    assert len(seen) == 2
    assert net["A"].raft.matched() == dict.fromkeys("BC", net["A"].stored.journal.last.index)
    net["A"].engine._step()
    assert len(seen) == 3, "when it is time, the step is made"


async def test_reply_during_a_handover_causes_a_tick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    net = await led_by_a(tmp_path)
    net["A"].put(b"word")
    for follower in "BC":
        net.deliver("A", follower)
    posted(net, "B", "A")
    net["A"].engine._step()
    net["A"].engine.transfer("C")
    seen = ticks(net, "A", monkeypatch)
    posted(net, "C", "A")
    net["A"].engine._step()
    assert len(seen) == 1


async def test_redundant_probe_reply_causes_no_tick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    net = await led_by_a(tmp_path)
    answers = net["A"].read()
    for follower in "BC":
        net.deliver("A", follower)
    seen = ticks(net, "A", monkeypatch)
    posted(net, "B", "A")
    net["A"].engine._step()
    assert (answers, len(seen)) == ([True], 1)
    posted(net, "C", "A")
    net["A"].engine._step()
    assert (answers, len(seen)) == ([True], 1)


async def test_follower_syncs_then_replies_then_applies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = await led_by_a(tmp_path)
    net["A"].put(b"first")
    net.settle()
    net["A"].put(b"second")
    done: list[str] = []
    monkeypatch.setattr(Journal, "sync", noted(done, "sync", Journal.sync))
    monkeypatch.setattr(net["B"], "transmit", noted(done, "reply", net["B"].transmit))
    monkeypatch.setattr(net["B"].raft, "tick", noted(done, "tick", net["B"].raft.tick))
    net.deliver("A", "B")
    assert done[:3] == ["sync", "reply", "tick"]


def noted(done: list[str], what: str, act: Callable[..., Any]) -> Callable[..., Any]:
    def watched(*given: Any) -> Any:
        done.append(what)
        return act(*given)

    return watched


async def test_raft_thread_gets_real_time_priority_but_its_children_do_not() -> None:
    def real_time() -> int:
        """Try to get real-time priority, and return the policy that this host grants."""
        with suppress(PermissionError):
            os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
        return os.sched_getscheduler(0)

    async def policies() -> tuple[int, int]:
        child = await asyncio.to_thread(os.sched_getscheduler, 0)
        return os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK, child

    with ThreadPoolExecutor(1) as aside:
        allowed = aside.submit(real_time).result()
    thread = RaftThread()
    thread.start()
    assert await thread.call(policies()) == (allowed, os.SCHED_OTHER)
    await thread.stop()


class Paced:
    """A pacer on a Raft thread. Its steps return `pause_s`."""

    def __init__(self) -> None:
        self.thread = RaftThread()
        self.steps: list[float] = []
        self.pause_s: float | None = None
        self.stalls_s: list[float] = []

    async def start(self) -> Pacer:
        self.thread.start()
        return Pacer(self.thread, self._step, self.stalls_s.append)

    def _step(self) -> float | None:
        self.steps.append(time.monotonic())
        return self.pause_s

    async def do(self, *acts: Callable[[], None]) -> None:
        async def work() -> None:
            for act in acts:
                act()

        await self.thread.call(work())
        await self.thread.call(asyncio.sleep(0))

    def pause(self, pause_s: float | None) -> Callable[[], None]:
        """Return a function that sets `pause_s`, to run on the thread so that no step intervenes."""
        return lambda: setattr(self, "pause_s", pause_s)


async def test_several_wakeups_cause_one_step() -> None:
    paced = Paced()
    pacer = await paced.start()
    await paced.do(pacer.wake, pacer.wake_local, pacer.wake)
    assert len(paced.steps) == 1
    await paced.do(pacer.wake, pacer.run)
    assert len(paced.steps) == 2, "a step made meanwhile has taken everything"
    await paced.do(pacer.run, pacer.wake)
    assert len(paced.steps) == 4
    await paced.thread.stop()


async def test_next_step_runs_when_due_and_not_earlier() -> None:
    paced = Paced()
    pacer = await paced.start()
    await paced.do(paced.pause(0.02), pacer.run, paced.pause(0.1), pacer.run, paced.pause(None))
    await until(lambda: len(paced.steps) == 3)
    assert paced.steps[2] - paced.steps[1] >= 0.1, "the timer of the first step goes off too early"
    await paced.do(paced.pause(30.0), pacer.run, paced.pause(0.01), pacer.run, paced.pause(None))
    await until(lambda: len(paced.steps) == 6)
    assert paced.steps[5] - paced.steps[4] >= 0.01
    await paced.thread.stop()


async def test_stalled_thread_reports_the_delay() -> None:
    paced = Paced()
    pacer = await paced.start()
    await paced.do(paced.pause(0.01), pacer.run, lambda: time.sleep(0.5), paced.pause(None))
    await until(lambda: len(paced.steps) == 2)
    (late_s,) = paced.stalls_s
    assert 0.45 < late_s < paced.steps[1] - paced.steps[0]
    await paced.thread.stop()


async def test_peers_mapping_is_rebuilt_only_when_members_change(tmp_path: Path) -> None:
    net = await led_by_a(tmp_path)
    members = net["A"].raft.peers
    net["A"].put(b"word")
    net.settle()
    assert net["A"].raft.peers is members
    change = Change(remove=True, member=Member("C", "C", "C"))
    net["A"].engine.change(change, lambda _error: None, lambda _error: None)
    assert list(net["A"].raft.peers) == ["B"]
    assert set(members) == {"B", "C"}, "what was handed out does not change"
