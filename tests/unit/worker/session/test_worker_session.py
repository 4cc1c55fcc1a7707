"""The worker's stream: reports and heartbeats up, assignments down, another manager when one dies."""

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
from tests.support.permissive import keep_error
from tests.support.ports import free_port, silent_address
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.stand_in_manager import StandIn, Stream, assignment, running

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.encryption_pb2 import ProbeQuestion
from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.core.compat.version import OLDEST
from swarmnet.core.errors import (
    Cause,
    FailedPrecondition,
    Internal,
    NoLeader,
    ResourceExhausted,
    SwarmLocked,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.identity.session_proof import is_signed_by
from swarmnet.core.limits import MAX_NODE_QUERIES
from swarmnet.core.network.keys.key_chain import KeyOffer
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.orchestrator.leader_contact import Alone, Connected, Contact, Refused, Unconfirmed
from swarmnet.core.secret import SecretBytes
from swarmnet.host.aio import reachability
from swarmnet.host.node.channel import node_channel
from swarmnet.worker.session import stream as session_module
from swarmnet.worker.session.addresses import MAX_EARLIER, KnownManagers
from swarmnet.worker.session.stream import ANSWER_TIMEOUT_S, Session

BOOT_KEY = PairKey(SecretBytes(bytes(range(32))))
RUNNING = dispatcher.TaskStatus(task_id="t1", state=types.TASK_STATE_RUNNING)
FAILED = dispatcher.TaskStatus(task_id="t2", state=types.TASK_STATE_FAILED, exit_code=1)
KEYS = dispatcher.KeyReport(scopes=[dispatcher.ScopeReport(scope="gossip", installed=[1], sending=1)])


class Worker:
    def __init__(self, state_dir: Path, *managers: StandIn) -> None:
        identity = managers[0].worker()
        self.got: asyncio.Queue[dispatcher.Assignment] = asyncio.Queue()
        self.contacts: asyncio.Queue[Contact] = asyncio.Queue()
        self.managers = KnownManagers(state_dir, random.Random(1))
        self.managers.replace(assignment(*managers).managers)
        self.session = Session(
            self.managers,
            lambda address: node_channel(identity, address),
            lambda: dispatcher.Hello(hostname="w1"),
            self.got.put_nowait,
            random.Random(1),
            answer=self.answer,
            explain=keep_error,
            sign=BOOT_KEY.sign,
            set_contact=self.contacts.put_nowait,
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


async def test_keys_are_sealed_for_one_session(manager: StandIn, tmp_path: Path) -> None:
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
        stream.assign(assignment(manager, sealed_keys=sealed))  # a replay, which no manager would send
        await stream.ended()
        assert worker.got.empty()
        again = await manager.stream()
        offer = (await again.next("hello")).key_offer
        with pytest.raises(ValueError, match="not encrypted by this session"):
            KeyOffer(b"m" * 32).managers_end(offer).open(sealed)
        assert "cannot decrypt keys of assignment 0" in worker.session.last_error


async def test_node_query_is_answered(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        stream.ask(dispatcher.Question(id=7, probe=ProbeQuestion(network_id="net")))
        assert await stream.next("answer") == dispatcher.Answer(id=7, error="asked for net")


async def test_notices_are_queued_until_a_session_is_accepted(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    worker.session.notice(dispatcher.NodeNotice(action="repair", reason=f"{n}") for n in range(100))
    worker.session.notice([dispatcher.NodeNotice(action="path", reason="stale after the outage")])
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        sent = (await stream.next("notices")).notices
        assert [each.reason for each in sent] == [f"{n}" for n in range(36, 100)]
        worker.session.notice([dispatcher.NodeNotice(action="path", reason="last")])
        assert [each.reason for each in (await stream.next("notices")).notices] == ["last"]


async def test_ended_stream_does_not_consume_messages_of_the_next(manager: StandIn, tmp_path: Path) -> None:
    """gRPC keeps pulling messages from a stream that the manager has ended."""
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
            # Until the worker has sent something else, it would repeat the notice on the next stream.
            stream.ask(dispatcher.Question(id=9, probe=ProbeQuestion(network_id="net")))
            await stream.next("answer")
            stream.close()


async def test_queries_are_cancelled_when_their_stream_ends(manager: StandIn, tmp_path: Path) -> None:
    """The next manager restarts its query ids, and would mistake a late answer for its own."""
    worker = Worker(tmp_path, manager)
    cancelled = asyncio.Event()

    async def block(question: dispatcher.Question) -> dispatcher.Answer:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
        return dispatcher.Answer(id=question.id)

    worker.session._answer = block
    async with worker.running():
        stream = await manager.stream()
        stream.assign(assignment(manager))
        stream.ask(dispatcher.Question(id=1))
        stream.ask(dispatcher.Question(id=2))
        await stream.next("hello")
        stream.close()
        async with asyncio.timeout(TIMEOUT_S):
            await cancelled.wait()


async def test_reconnect_backoff_never_overflows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker retries more often than a float can be doubled."""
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
    """Capture each stream's initial timeout and its Timeout object, which only the test expires."""
    made, timeout = asyncio.Queue[tuple[float, asyncio.Timeout]](), asyncio.timeout

    def noted(wait_s: float) -> asyncio.Timeout:
        if wait_s < session_module.ANSWER_TIMEOUT_S:  # a pause
            return timeout(0)
        made.put_nowait((wait_s, limit := timeout(None)))
        return limit

    monkeypatch.setattr(session_module, "ANSWER_TIMEOUT_S", ANSWER_TIMEOUT_S)  # the product's own value
    monkeypatch.setattr(session_module, "asyncio", SimpleNamespace(**vars(asyncio) | {"timeout": noted}))
    return made


async def test_answer_timeout_doubles_until_an_assignment_arrives(
    manager: StandIn, tmp_path: Path, limits: asyncio.Queue[tuple[float, asyncio.Timeout]]
) -> None:
    """Otherwise a reconnect storm could keep busy managers from ever answering."""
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


async def test_answer_timeout_grows_after_a_round_without_a_listening_manager(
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


async def test_accepted_stream_waits_a_bounded_time_for_its_assignment(
    manager: StandIn, tmp_path: Path, limits: asyncio.Queue[tuple[float, asyncio.Timeout]]
) -> None:
    manager.says_taken = True
    worker, began = Worker(tmp_path, manager), asyncio.get_running_loop().time()
    async with worker.running(), asyncio.timeout(TIMEOUT_S):
        stream, (_, limit) = await manager.stream(), await limits.get()

        async def end() -> float | None:
            return limit.when()

        assert await eventually(end) >= began + session_module.LONGEST_ANSWER_S
        stream.assign(assignment(manager))
        await worker.got.get()
        assert limit.when() is None


async def test_queries_over_the_limit_are_refused(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    release = asyncio.Event()

    async def block(question: dispatcher.Question) -> dispatcher.Answer:
        await release.wait()
        return dispatcher.Answer(id=question.id)

    worker.session._answer = block
    async with worker.running():
        stream = await manager.stream()
        await stream.next("hello")
        stream.assign(assignment(manager))
        for number in range(MAX_NODE_QUERIES + 1):
            stream.ask(dispatcher.Question(id=number))
        refused = await stream.next("answer")
        assert (refused.id, refused.error) == (MAX_NODE_QUERIES, "this node has too many queries in progress")
        release.set()
        assert {(await stream.next("answer")).id for _ in range(MAX_NODE_QUERIES)} == set(
            range(MAX_NODE_QUERIES)
        )


async def test_idle_worker_sends_heartbeats(manager: StandIn, tmp_path: Path) -> None:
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
    """Remote endpoints change constantly without changing the report."""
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


async def test_next_manager_receives_the_full_state(tmp_path: Path) -> None:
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
    """Return the first stream that the worker opens to any of the managers."""
    waiting = [asyncio.create_task(each.stream()) for each in managers]
    done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    return done.pop().result()


async def test_silent_managers_do_not_delay_the_connection(
    manager: StandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reachability, "PROBE_TIMEOUT_S", 10 * TIMEOUT_S)
    worker = Worker(tmp_path, manager)
    with silent_address() as one, silent_address() as other:
        silent = [dispatcher.ManagerAddress(node_id=each, address=each) for each in (one, other)]
        order = [*silent, *assignment(manager).managers]
        monkeypatch.setattr(worker.managers, "order", lambda last: order)
        async with worker.running():
            await (await manager.stream()).next("hello")


async def test_each_round_tries_every_manager_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


async def test_no_channel_is_opened_to_a_closed_port(tmp_path: Path) -> None:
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


async def test_renew_reconnects_with_a_new_hello(manager: StandIn, tmp_path: Path) -> None:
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


async def test_refused_session_is_retried(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running():
        for _ in range(3):
            (await manager.stream()).close(NoLeader())
        stream = await manager.stream()
        assert worker.session.last_error == NoLeader().message
        stream.assign(assignment(manager))
        await worker.session.established.wait()
        assert worker.session.last_error == ""


async def test_managers_refusal_takes_precedence_over_connection_errors(
    manager: StandIn, tmp_path: Path
) -> None:
    worker = Worker(tmp_path, manager)
    worker.managers.remember(["127.0.0.1:1", "127.0.0.1:2"])
    refusal = FailedPrecondition("nobody has said yet that this worker is still in the swarm", hint="Say so.")
    async with worker.running():
        (await manager.stream()).close(refusal)
        for _ in range(4):  # the others were tried in between
            stream = await manager.stream()
            assert worker.session.last_error == f"{refusal.message}. Say so."
            stream.close(refusal)


async def test_assignment_of_a_swarm_below_the_oldest_version_is_not_applied(manager, tmp_path):
    worker = Worker(tmp_path, manager)
    async with worker.running(), asyncio.timeout(TIMEOUT_S):
        (await manager.stream()).assign(assignment(manager, cluster_version=OLDEST - 1))
        assert await worker.contacts.get() == Refused()
        (await manager.stream()).assign(assignment(manager, cluster_version=OLDEST))
        assert await worker.contacts.get() == Connected()


@pytest.mark.parametrize(
    ("error", "contact"),
    [
        (NoLeader(), Alone()),
        (SwarmLocked(), Alone()),
        (ResourceExhausted("the leader's disk is full"), Alone()),
        (Unauthenticated("this node was removed"), Refused()),
        (FailedPrecondition("this node is connected from another host"), Refused()),
        (
            FailedPrecondition("any words").with_details(cause=Cause.UNCONFIRMED_WORKER, tasks="t1 t2"),
            Unconfirmed(frozenset({"t1", "t2"})),
        ),
    ],
)
async def test_only_an_error_about_the_node_counts_as_a_refusal(
    manager: StandIn, tmp_path: Path, error: SwarmnetError, contact: Contact
) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running(), asyncio.timeout(TIMEOUT_S):
        (await manager.stream()).close(error)
        assert await worker.contacts.get() == contact
        (await manager.stream()).assign(assignment(manager))
        assert await worker.contacts.get() == Connected()


async def test_foreign_manager_at_a_former_address_is_not_reported(manager: StandIn, tmp_path: Path) -> None:
    """That error would advise leaving a swarm that merely has no leader for a moment."""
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


async def test_removal_returns_the_reason(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    async with worker.running() as job:
        (await manager.stream()).remove("it was removed")
        removed = await job
        assert removed is not None
        assert removed.reason == "it was removed"


async def test_leave_is_sent_before_the_stream_ends(manager: StandIn, tmp_path: Path) -> None:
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


async def test_leave_without_a_manager_returns_false(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "_LEAVE_TIMEOUT_S", 0.2)
    gone = StandIn()
    async with running(gone):
        pass
    worker = Worker(tmp_path, gone)
    async with worker.running():
        assert not await worker.session.leave()


async def test_manager_of_another_swarm_is_rejected(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, StandIn(), manager)
    worker.managers.replace(assignment(manager).managers)
    async with worker.running():
        await until(lambda: worker.session.last_error)
        assert manager.streams.empty()
        assert "certificate" in worker.session.last_error.lower()


def test_the_manager_tried_last_comes_last(tmp_path: Path) -> None:
    managers = KnownManagers(tmp_path, random.Random(3))
    managers.replace(
        [dispatcher.ManagerAddress(node_id=each, address=f"{each}:2377") for each in ("a", "b", "c")]
    )
    assert {managers.order("a:2377")[-1].node_id for _ in range(20)} == {"a"}
    assert len({managers.order("")[0].node_id for _ in range(20)}) > 1


def test_own_hosts_manager_is_tried_through_loopback_first(tmp_path: Path) -> None:
    managers = KnownManagers(tmp_path, random.Random(3))
    managers.set_local(LocalInfo(node_id="a", advertised="10.0.0.1", local_address="127.0.0.1:2377"))
    managers.replace_addresses(["10.0.0.1:2377"])
    assert managers.addresses_to_try() == ["127.0.0.1:2377", "10.0.0.1:2377"]
    managers.replace([dispatcher.ManagerAddress(node_id="a", address="10.0.0.2:2377")])
    assert managers.order("127.0.0.1:2377")[0].address == "127.0.0.1:2377"
    assert managers.node_id_at("127.0.0.1:2377") == "a"
    managers.replace([dispatcher.ManagerAddress(node_id="b", address="10.0.0.3:2377")])
    assert "127.0.0.1:2377" not in managers.addresses_to_try()


def test_managers_are_found_again_after_a_restart(tmp_path: Path) -> None:
    managers = KnownManagers(tmp_path, random.Random(3))
    managers.replace([dispatcher.ManagerAddress(node_id="a", address="a:2377")])
    assert not managers.replace([])
    managers.save()
    again = KnownManagers(tmp_path, random.Random(3))
    again.load()
    assert again.addresses == ("a:2377",)


def test_damaged_address_file_suggests_reconnect_not_join(
    tmp_path: Path,
) -> None:
    (tmp_path / "managers.json").write_text("{")
    with pytest.raises(Internal) as refused:
        KnownManagers(tmp_path, random.Random(3)).load()
    assert "swarm reconnect" in refused.value.hint
    assert "join" not in refused.value.hint


def test_former_manager_addresses_are_kept(tmp_path: Path) -> None:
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


async def test_worker_reconnects_at_an_address_from_the_operator(manager: StandIn, tmp_path: Path) -> None:
    worker = Worker(tmp_path, manager)
    worker.managers.replace_addresses(["127.0.0.1:1", "127.0.0.1:2"])
    async with worker.running():
        await until(lambda: worker.session.last_error)
        assert "swarmnet swarm reconnect ADDRESS" in worker.session.last_error
        assert "no firewall blocks its port" in worker.session.last_error
        worker.managers.remember([manager.address])
        worker.session.renew()
        stream = await manager.stream()
        stream.assign(assignment(manager))
        await worker.got.get()
        assert worker.session.manager_id
