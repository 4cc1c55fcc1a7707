"""Starting and stopping the leader's control loops, and validation of a new cluster's options."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from google.protobuf.duration_pb2 import Duration
from tests.support.timeouts import TIMEOUT_S
from tests.unit.local_raft import LocalRaft, fill
from tests.unit.manager_listeners import CLUSTER

from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import InvalidArgument, NoLeader
from swarmnet.core.schema import new_state
from swarmnet.manager.loops.leadership import Leadership
from swarmnet.manager.migrations.oldest import migrate
from swarmnet.manager.store import Store
from swarmnet.manager.transitions.cluster_creation import parse_cluster_options


class Loops:
    """Fake control loops that record each start and stop, and set `changed` each time."""

    def __init__(self) -> None:
        self.history: list[str] = []
        self.changed = asyncio.Event()

    async def start(self) -> None:
        self._note("start")

    async def stop(self) -> None:
        self._note("stop")

    def _note(self, step: str) -> None:
        self.history.append(step)
        self.changed.set()

    async def reached(self, *history: str) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while self.history != list(history):
                self.changed.clear()
                await self.changed.wait()


class NoBarrier(LocalRaft):
    """A leader that loses leadership before its read barrier completes."""

    async def read_barrier(self, timeout_s: float = 5.0) -> None:
        raise NoLeader


def founded_store(raft: type[LocalRaft] = LocalRaft) -> Store:
    store = Store(new_state())
    store.attach(raft(store))
    fill(store.state)
    return store


@asynccontextmanager
async def followed(store: Store, loops: Loops) -> AsyncIterator[Leadership]:
    leadership = Leadership(store, lambda: loops, migrate)
    running = asyncio.create_task(leadership.run())
    try:
        yield leadership
        assert not running.done()
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_loops_run_exactly_while_this_manager_leads() -> None:
    loops = Loops()
    async with followed(founded_store(), loops) as leadership:
        leadership.set_leader(leads=True)
        await loops.reached("start")
        assert serves(leadership)
        leadership.set_leader(leads=False)
        await loops.reached("start", "stop")
        assert not serves(leadership)
        leadership.set_leader(leads=True)
        await loops.reached("start", "stop", "start")
    assert loops.history == ["start", "stop", "start", "stop"]


def serves(leadership: Leadership) -> bool:
    return leadership.running


async def test_loops_wait_until_the_cluster_is_founded() -> None:
    store, loops = Store(new_state()), Loops()
    store.attach(LocalRaft(store))
    async with followed(store, loops) as leadership:
        leadership.set_leader(leads=True)
        for _ in range(10):
            await asyncio.sleep(0)
        assert loops.history == []
        await store.transact(
            lambda t: t.put(types.Cluster(meta=types.Meta(id=CLUSTER), cluster_version=CURRENT))
        )
        await loops.reached("start")


async def test_loops_do_not_start_if_leadership_is_unconfirmed() -> None:
    loops = Loops()
    async with followed(founded_store(NoBarrier), loops) as leadership:
        leadership.set_leader(leads=True)
        for _ in range(10):
            await asyncio.sleep(0)
        assert loops.history == []


class LateBarriers(LocalRaft):
    """A leader whose first read barriers time out."""

    left = 3

    async def read_barrier(self, timeout_s: float = 5.0) -> None:
        if self.left:
            self.left -= 1
            raise NoLeader


async def test_leader_retries_the_read_barrier() -> None:
    loops = Loops()
    async with followed(founded_store(LateBarriers), loops) as leadership:
        leadership.set_leader(leads=True)
        await loops.reached("start")
        assert serves(leadership)


def test_a_new_cluster_has_defaults() -> None:
    options = parse_cluster_options(local_pb2.InitRequest())
    assert (options.rotation_period.seconds, options.pools, options.subnet_prefix_length) == (
        43200,
        ("10.0.0.0/8",),
        24,
    )


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (
            local_pb2.InitRequest(key_rotation_period=Duration(seconds=1)),
            "rotation period of 1 s is out of range",
        ),
        (
            local_pb2.InitRequest(key_rotation_deadline=Duration(seconds=1)),
            "rotation deadline of 1 s is out of range",
        ),
        (
            local_pb2.InitRequest(certificate_lifetime=Duration(seconds=3599)),
            "certificate lifetime of 3599 s is out of range",
        ),
        (local_pb2.InitRequest(address_pools=["10.0.0.0/33"]), "invalid address pool '10.0.0.0/33'"),
        (local_pb2.InitRequest(address_pools=["10.0.0.1/8"]), "has host bits set"),
        (local_pb2.InitRequest(subnet_prefix_length=31), "length 31 do not fit the address pool 10.0.0.0/8"),
        (local_pb2.InitRequest(subnet_prefix_length=7), "length 7 do not fit"),
        (local_pb2.InitRequest(data_path_port=1023), "out of range"),
        (local_pb2.InitRequest(data_path_port=49152), "out of range"),
        (local_pb2.InitRequest(data_path_port=4500), "reserved for ESP in UDP"),
        (local_pb2.InitRequest(data_path_port=20001), "reserved for encrypted networks"),
    ],
)
def test_invalid_cluster_options_are_rejected(request_: local_pb2.InitRequest, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message) as caught:
        parse_cluster_options(request_)
    assert caught.value.hint
