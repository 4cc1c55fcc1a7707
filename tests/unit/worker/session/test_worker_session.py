"""The worker's stream: reports and heartbeats up, assignments down, another manager when one dies."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import grpc.aio
import pytest
from tests.e2e.manager_process import eventually
from tests.ports import free_port, silent_address
from tests.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import StandIn, Stream, assignment, running

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.encryption_pb2 import ProbeQuestion
from swarmnet.core.errors import (
    FailedPrecondition,
    Internal,
    NoLeader,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.identity.session_proof import is_signed_by
from swarmnet.core.limits import MAX_NODE_QUERIES
from swarmnet.core.network.keys.key_chain import KeyOffer
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.host.aio import reachability
from swarmnet.host.node.channel import node_channel
from swarmnet.worker.session import stream as session_module
from swarmnet.worker.session.addresses import MAX_EARLIER, KnownManagers
from swarmnet.worker.session.stream import Session

BOOT_KEY = PairKey(SecretBytes(bytes(range(32))))
RUNNING = dispatcher.TaskStatus(task_id="t1", state=types.TASK_STATE_RUNNING)
FAILED = dispatcher.TaskStatus(task_id="t2", state=types.TASK_STATE_FAILED, exit_code=1)
KEYS = dispatcher.KeyReport(scopes=[dispatcher.ScopeReport(scope="gossip", installed=[1], sending=1)])


class Worker:
    def __init__(self, state_dir: Path, *managers: StandIn) -> None:
        identity = managers[0].worker()
        self.got: asyncio.Queue[dispatcher.Assignment] = asyncio.Queue()
        self.managers = KnownManagers(state_dir, random.Random(1))
        self.managers.replace(assignment(*managers).managers)
        self.session = Session(
            self.managers,
            lambda address: node_channel(identity, address),
            lambda: dispatcher.Hello(hostname="w1"),
            self.got.put_nowait,
            random.Random(1),
            answer=self.answer,
            sign=BOOT_KEY.sign,
        )

    async def answer(self, question: dispatcher.Question) -> dispatcher.Answer:
        return dispatcher.Answer(id=question.id, error=f"asked for {question.probe.network_id}")

    @asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Task[dispatcher.Removed | None]]:
        job = asyncio.create_task(self.session.run())
        try:
            yield job
        finally:
            job.cancel()
            await asyncio.gather(job, return_exceptions=True)


@pytest.fixture
async def manager() -> AsyncIterator[StandIn]:
    manager = StandIn()
    async with running(manager):
        yield manager


async def test_hello_comes_first_then_reports_as_they_change(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        hello = await stream.next("hello")
        assert (hello.hostname, is_signed_by(hello, BOOT_KEY.signing_key)) == ("w1", True)
        stream.assign(assignment(manager))
        await worker.got.get()
        worker.session.report({"t1": RUNNING}, KEYS)
        assert list((await stream.next("tasks")).statuses) == [RUNNING]
        assert await stream.next("keys") == KEYS
        worker.session.report({"t1": RUNNING, "t2": FAILED}, KEYS)
        assert list((await stream.next("tasks")).statuses) == [FAILED]
        assert worker.session.manager_id == "manager 0"


async def test_keys_come_sealed_for_this_session_alone(manager: StandIn, tmp_path: Path) -> None:
    scope = dispatcher.ScopeKeys(scope="gossip", epochs=[dispatcher.EpochKey(number=1, secret=b"s" * 32)])
    keys = dispatcher.Keys(scopes=[scope]).SerializeToString()
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        mine = KeyOffer(b"m" * 32)
        chain = mine.managers_end((await stream.next("hello")).key_offer)
        stream.assign(assignment(manager, key_offer=mine.public, sealed_keys=chain.seal(keys)))
        assert list((await worker.got.get()).keys) == [scope]
        sealed = chain.seal(keys)
        stream.assign(assignment(manager, sealed_keys=sealed))
        assert list((await worker.got.get()).keys) == [scope]
        stream.assign(assignment(manager, sealed_keys=sealed))  # told again: whoever does that is no manager
        await stream.ended()
        assert worker.got.empty()
        again = await manager.stream()
        offer = (await again.next("hello")).key_offer
        with pytest.raises(ValueError, match="not encrypted by this session"):
            KeyOffer(b"m" * 32).managers_end(offer).open(sealed)
        assert "cannot decrypt keys of assignment 0" in worker.session.last_error


async def test_what_the_manager_asks_is_answered(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        stream.ask(dispatcher.Question(id=7, probe=ProbeQuestion(network_id="net")))
        assert await stream.next("answer") == dispatcher.Answer(id=7, error="asked for net")


async def test_what_a_node_noticed_waits_until_somebody_can_be_told(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    worker.session.notice(dispatcher.NodeNotice(action="repair", reason=f"{n}") for n in range(100))
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        told = (await stream.next("notices")).notices
        assert [each.reason for each in told] == [f"{n}" for n in range(36, 100)]
        worker.session.notice([dispatcher.NodeNotice(action="path", reason="last")])
        assert [each.reason for each in (await stream.next("notices")).notices] == ["last"]


async def test_a_stream_that_ended_takes_nothing_of_the_next_one(manager: StandIn, tmp_path: Path) -> None:
    """gRPC goes on asking the old stream for messages when it was the manager that ended it."""
    worker = Worker(tmp_path, manager)
    async with worker.running():
        for number in range(3):
            stream = await manager.stream()
            await stream.next("hello")
            stream.assign(assignment(manager))
            stream.ask(dispatcher.Question(id=number, probe=ProbeQuestion(network_id="net")))
            assert (await stream.next("answer")).id == number
            worker.session.notice([dispatcher.NodeNotice(action="path", reason=f"{number}")])
            assert [each.reason for each in (await stream.next("notices")).notices] == [f"{number}"]
            stream.close()


async def test_what_is_looked_up_for_a_stream_that_ended_is_given_up(
    manager: StandIn, tmp_path: Path
) -> None:
    """The next manager numbers its questions anew: it would take the answer for one of its own."""
    worker = Worker(tmp_path, manager)
    given_up = asyncio.Event()

    async def think(question: dispatcher.Question) -> dispatcher.Answer:
        try:
            await asyncio.Event().wait()
        finally:
            given_up.set()
        return dispatcher.Answer(id=question.id)

    worker.session._answer = think
    async with worker.running():
        stream = await manager.stream()
        stream.assign(assignment(manager))
        stream.ask(dispatcher.Question(id=1))
        stream.ask(dispatcher.Question(id=2))
        await stream.next("hello")
        stream.close()
        async with asyncio.timeout(TIMEOUT_S):
            await given_up.wait()


async def test_however_long_no_manager_answers_the_worker_goes_on_trying(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """More often than a float can be doubled."""
    monkeypatch.setattr(session_module, "LONGEST_PAUSE_S", 0)
    enough, tries = asyncio.Event(), 0

    def refuse(address: str) -> grpc.aio.Channel:
        nonlocal tries
        tries += 1
        if tries > 1100:
            enough.set()
        raise Unavailable(f"nobody at {address}")

    worker = Worker(tmp_path, StandIn())
    worker.session._connect = refuse
    async with worker.running() as job:
        waiting = asyncio.create_task(enough.wait())
        done, _ = await asyncio.wait((job, waiting), timeout=TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        assert done == {waiting}


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[tuple[float, asyncio.Timeout]]:
    """The time that each stream is given at first, and its limit, which only the test lets run out."""
    made, timeout = asyncio.Queue[tuple[float, asyncio.Timeout]](), asyncio.timeout

    def noted(wait_s: float) -> asyncio.Timeout:
        if wait_s < session_module.ANSWER_TIMEOUT_S:  # a pause
            return timeout(0)
        made.put_nowait((wait_s, limit := timeout(None)))
        return limit

    monkeypatch.setattr(session_module, "asyncio", SimpleNamespace(**vars(asyncio) | {"timeout": noted}))
    return made


async def test_who_got_no_answer_waits_longer_until_there_is_one(
    manager: StandIn, tmp_path: Path, limits: asyncio.Queue[tuple[float, asyncio.Timeout]]
) -> None:
    """Else a crowd would keep busy managers from answering any of it, for ever."""
    worker, waits = Worker(tmp_path, manager), []
    async with worker.running(), asyncio.timeout(TIMEOUT_S):
        for _ in range(6):
            await manager.stream()
            wait_s, limit = await limits.get()
            waits.append(wait_s)
            limit.reschedule(0)
        stream = await manager.stream()
        assert "gave no assignment in 160 s" in worker.session.last_error
        await limits.get()
        stream.assign(assignment(manager))
        await worker.got.get()
        stream.close()
        waits.append((await limits.get())[0])
    assert waits == [10, 20, 40, 80, 160, 160, 10]


async def test_after_a_round_without_any_manager_the_next_one_has_time_to_start(
    manager: StandIn, tmp_path: Path, limits: asyncio.Queue[tuple[float, asyncio.Timeout]]
) -> None:
    worker = Worker(tmp_path, manager)
    worker.managers.replace_addresses([f"127.0.0.1:{free_port()}"])

    async def failure() -> str:
        return worker.session.last_error

    async with worker.running(), asyncio.timeout(TIMEOUT_S):
        assert "connection refused" in await eventually(failure)
        worker.managers.replace_addresses([manager.address])
        assert (await limits.get())[0] == 20


async def test_a_stream_that_a_manager_has_taken_waits_for_its_turn_and_not_for_ever(
    manager: StandIn, tmp_path: Path, limits: asyncio.Queue[tuple[float, asyncio.Timeout]]
) -> None:
    manager.says_taken = True
    worker, began = Worker(tmp_path, manager), asyncio.get_running_loop().time()
    async with worker.running(), asyncio.timeout(TIMEOUT_S):
        stream, (_, limit) = await manager.stream(), await limits.get()

        async def end() -> float | None:
            return limit.when()

        assert await eventually(end, TIMEOUT_S / 2) >= began + session_module.LONGEST_ANSWER_S
        stream.assign(assignment(manager))
        await worker.got.get()
        assert limit.when() is None


async def test_more_questions_than_a_node_takes_are_refused(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    for_ever = asyncio.Event()

    async def think(question: dispatcher.Question) -> dispatcher.Answer:
        await for_ever.wait()
        return dispatcher.Answer(id=question.id)

    worker.session._answer = think
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        for number in range(MAX_NODE_QUERIES + 1):
            stream.ask(dispatcher.Question(id=number))
        refused = await stream.next("answer")
        assert (refused.id, refused.error) == (MAX_NODE_QUERIES, "this node has too many queries in progress")
        for_ever.set()
        assert {(await stream.next("answer")).id for _ in range(MAX_NODE_QUERIES)} == set(
            range(MAX_NODE_QUERIES)
        )


async def test_a_worker_without_news_sends_heartbeats(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager, heartbeat_period_ms=10))
        await worker.got.get()
        worker.session.report({}, KEYS)
        await stream.next("keys")
        await stream.next("heartbeat")
        await stream.next("heartbeat")


async def test_heartbeats_come_however_often_the_worker_is_woken(manager: StandIn, tmp_path: Path) -> None:
    """Peers' tasks come and go all the time, and none of it is news to the managers."""
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager, heartbeat_period_ms=200))
        await worker.got.get()
        worker.session.report({}, KEYS)
        await stream.next("keys")

        async def wake() -> None:
            while True:
                worker.session.report({}, KEYS)
                await asyncio.sleep(0.01)

        waking = asyncio.create_task(wake())
        await stream.next("heartbeat")
        await stream.next("heartbeat")
        waking.cancel()


async def test_when_its_manager_dies_the_next_hears_everything_again(tmp_path: Path) -> None:
    first = StandIn()
    second = StandIn(first.root)
    async with running(first, second):
        worker = Worker(tmp_path, first, second)
        async with worker.running():
            stream = await _first_stream(first, second)
            stream.assign(assignment(first, second))
            await worker.got.get()
            here, there = (first, second) if stream.manager is first else (second, first)
            await stream.next("hello")
            worker.session.report({"t1": RUNNING}, KEYS)
            await stream.next("tasks")
            await here.kill()
            again = await there.stream()
            await again.next("hello")
            assert list((await again.next("tasks")).statuses) == [RUNNING]
            assert await again.next("keys") == KEYS


async def _first_stream(*managers: StandIn) -> Stream:
    """Whichever manager the worker chooses."""
    waiting = [asyncio.create_task(each.stream()) for each in managers]
    done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    return done.pop().result()


async def test_managers_whose_hosts_are_silent_hold_up_nobody(
    manager: StandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reachability, "PROBE_TIMEOUT_S", 10 * TIMEOUT_S)
    worker = Worker(tmp_path, manager)
    with silent_address() as one, silent_address() as other:
        dark = [dispatcher.ManagerAddress(node_id=each, address=each) for each in (one, other)]
        order = [*dark, *assignment(manager).managers]
        monkeypatch.setattr(worker.managers, "order", lambda last: order)
        async with worker.running():
            await (await manager.stream()).next("hello")


async def test_a_round_leaves_out_no_manager_and_asks_none_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_module, "LONGEST_PAUSE_S", 0)
    rounds, count = 10, 4
    asked: list[str] = []
    enough = asyncio.Event()

    def refuse(address: str) -> grpc.aio.Channel:
        asked.append(address)
        if len(asked) == rounds * count:
            enough.set()
        raise Unavailable(f"nobody at {address}")

    worker = Worker(tmp_path, StandIn())
    worker.session._connect = refuse
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        addresses = {f"127.0.0.1:{each.getsockname()[1]}" for each in ports}
        worker.managers.replace(dispatcher.ManagerAddress(node_id=each, address=each) for each in addresses)
        async with worker.running(), asyncio.timeout(TIMEOUT_S):
            await enough.wait()
    assert [set(asked[n : n + count]) for n in range(0, rounds * count, count)] == rounds * [addresses]


async def test_where_nobody_listens_no_channel_is_made(tmp_path: Path) -> None:
    worker, address, channels = Worker(tmp_path, StandIn()), f"127.0.0.1:{free_port()}", []

    def connect(to: str) -> grpc.aio.Channel:
        channels.append(to)
        raise Unavailable("a channel was made")

    async def said() -> str:
        return worker.session.last_error

    worker.managers.replace([dispatcher.ManagerAddress(node_id="m", address=address)])
    worker.session._connect = connect
    async with worker.running():
        assert (await eventually(said)).startswith(f"cannot reach a manager at {address}: connection refused")
    assert not channels


async def test_a_host_with_another_address_says_hello_again_at_once(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        for _ in range(2):
            stream = await manager.stream()
            await stream.next("hello")
            stream.assign(assignment(manager))
            await worker.got.get()
            worker.session.renew()
        await (await manager.stream()).next("hello")
        assert worker.session.last_error == ""


async def test_a_refusal_is_tried_again(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        for _ in range(3):
            (await manager.stream()).close(NoLeader())
        stream = await manager.stream()
        assert worker.session.last_error == NoLeader().message
        stream.assign(assignment(manager))
        await worker.session.established.wait()
        assert worker.session.last_error == ""


async def test_a_managers_word_counts_more_than_others_that_are_not_reached(
    manager: StandIn, tmp_path: Path
) -> None:
    worker = Worker(tmp_path, manager)
    worker.managers.remember(["127.0.0.1:1", "127.0.0.1:2"])
    refusal = FailedPrecondition("nobody has said yet that this worker is still in the swarm")
    async with worker.running():
        (await manager.stream()).close(refusal)
        for _ in range(4):  # the others were tried in between
            stream = await manager.stream()
            assert worker.session.last_error == refusal.message
            stream.close(refusal)


async def test_what_another_swarm_has_where_a_manager_was_before_is_no_reason(
    manager: StandIn, tmp_path: Path
) -> None:
    """It would have who reads it leave a swarm that only has no leader for a moment."""
    before = "127.0.0.1:1"

    async def explain(address: str, error: Unavailable) -> SwarmnetError:
        return Unauthenticated("of another swarm: leave this one") if address == before else error

    worker = Worker(tmp_path, manager)
    worker.session._explain = explain
    worker.managers.remember([before])
    async with worker.running():
        (await manager.stream()).close(NoLeader())
        for _ in range(3):  # the other one was tried in between
            stream = await manager.stream()
            assert worker.session.last_error == NoLeader().message
            stream.close(NoLeader())


async def test_a_removed_node_is_told_why(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running() as job:
        (await manager.stream()).remove("it was removed")
        removed = await job
        assert removed is not None
        assert removed.reason == "it was removed"


async def test_leave_is_said_before_the_stream_ends(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        await worker.session.established.wait()
        leaving = asyncio.create_task(worker.session.leave())
        await stream.next("leave")
        stream.close()
        assert await leaving


async def test_leaving_without_a_manager_is_not_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_module, "_LEAVE_TIMEOUT_S", 0.2)
    gone = StandIn()
    async with running(gone):
        pass
    worker = Worker(tmp_path, gone)
    async with worker.running():
        assert not await worker.session.leave()


async def test_a_manager_of_another_swarm_is_not_believed(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, StandIn(), manager)
    worker.managers.replace(assignment(manager).managers)
    async with worker.running():
        async with asyncio.timeout(TIMEOUT_S):
            while not worker.session.last_error:  # noqa: ASYNC110 - a refused handshake tells nobody
                await asyncio.sleep(0.01)
        assert manager.streams.empty()
        assert "certificate" in worker.session.last_error.lower()


def test_the_manager_tried_last_comes_last(tmp_path: Path) -> None:
    managers = KnownManagers(tmp_path, random.Random(3))
    managers.replace(
        [dispatcher.ManagerAddress(node_id=each, address=f"{each}:2377") for each in ("a", "b", "c")]
    )
    assert {managers.order("a:2377")[-1].node_id for _ in range(20)} == {"a"}
    assert len({managers.order("")[0].node_id for _ in range(20)}) > 1


def test_managers_are_found_again_after_a_restart(tmp_path: Path) -> None:
    managers = KnownManagers(tmp_path, random.Random(3))
    managers.replace([dispatcher.ManagerAddress(node_id="a", address="a:2377")])
    assert not managers.replace([])
    managers.save()
    again = KnownManagers(tmp_path, random.Random(3))
    again.load()
    assert again.addresses == ("a:2377",)


def test_a_worker_whose_addresses_are_damaged_is_told_them_again_and_joins_no_second_time(
    tmp_path: Path,
) -> None:
    (tmp_path / "managers.json").write_text("{")
    with pytest.raises(Internal) as refused:
        KnownManagers(tmp_path, random.Random(3)).load()
    assert "swarm reconnect" in refused.value.hint
    assert "join" not in refused.value.hint


def test_where_managers_were_is_remembered(tmp_path: Path) -> None:
    managers = KnownManagers(tmp_path, random.Random(3))
    for number in range(2 * MAX_EARLIER):
        managers.replace([dispatcher.ManagerAddress(node_id="a", address=f"a{number}:2377")])
    managers.remember(["typed:2377", managers.addresses[0]])
    managers.save()
    again = KnownManagers(tmp_path, random.Random(3))
    again.load()
    tried = [each.address for each in again.order("")]
    last = 2 * MAX_EARLIER - 1
    assert tried[:3] == [f"a{last}:2377", "typed:2377", f"a{last - 1}:2377"]
    assert len(tried) == 1 + MAX_EARLIER
    assert again.addresses == (f"a{last}:2377",)


async def test_a_worker_whose_managers_all_moved_is_told_one(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    worker.managers.replace_addresses(["127.0.0.1:1", "127.0.0.1:2"])
    async with worker.running():
        async with asyncio.timeout(TIMEOUT_S):
            while not worker.session.last_error:  # noqa: ASYNC110 - a refused connection tells nobody
                await asyncio.sleep(0.01)
        assert "swarmnet swarm reconnect ADDRESS" in worker.session.last_error
        worker.managers.remember([manager.address])
        worker.session.renew()
        stream = await manager.stream()
        stream.assign(assignment(manager))
        await worker.got.get()
        assert worker.session.manager_id
