"""A sole manager stops leading while its disk takes no writes, and says why."""

import asyncio
import errno
import os
import threading

import pytest
from tests.e2e.manager_process import await_rpc
from tests.support.waiting import until
from tests.unit.manager.daemons import hosts

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.doctor import quorum
from swarmnet.core.errors import SwarmnetError
from swarmnet.host.system import stalls
from swarmnet.manager.lag import LoopLag
from swarmnet.manager.raft import disk_watch


@pytest.fixture
async def host(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_watch, "CHECK_S", 0.1)
    monkeypatch.setattr(stalls, "STALL_TIMEOUT_S", 1.0)
    async with hosts(tmp_path) as (first, _):
        await first.create_swarm()
        yield first


async def wait_until_named(host, cause):
    await until(lambda: cause in host.daemon.info().error)
    async with host.control() as stub:
        status = await await_rpc(stub.GetRaftStatus(control.GetRaftStatusRequest(disks=True)))
    assert not status.leader_id
    assert f"its disk is {cause}" in repr(quorum.managers(status))


@pytest.mark.extended
@pytest.mark.parametrize("thread", ["raft", "disk"])
async def test_stalled_manager_says_so_and_resumes(host, monkeypatch, thread):
    thawed = threading.Event()
    monkeypatch.setattr(
        os, "fdatasync", lambda _: threading.current_thread().name == thread and thawed.wait()
    )
    write = asyncio.create_task(host.create_network("late"))
    try:
        await wait_until_named(host, "stalled")
    finally:
        thawed.set()
    await asyncio.gather(write, return_exceptions=True)
    await until(lambda: host.daemon.info().manager_id)
    await host.create_network("after")


@pytest.mark.extended
async def test_read_only_manager_says_so_until_it_can_restart(host, monkeypatch):
    def refuse(_):
        raise OSError(errno.EROFS, "injected")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", refuse)
        with pytest.raises(SwarmnetError):
            await host.daemon._swarm().peers.raft().propose(b"")
        await wait_until_named(host, "read-only")
        assert not host.has_exited
    await until(lambda: host.has_exited)


def test_heartbeat_clock_skips_a_stall():
    now = 1.0
    lag = LoopLag(lambda: now)
    lag.hold(held=True)
    now += 100
    assert lag.responsive_time() == 1
    lag.hold(held=False)
    now += 2
    assert lag.responsive_time() == 3
