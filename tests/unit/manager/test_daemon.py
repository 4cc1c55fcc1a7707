"""The manager daemon keeps its swarm through failed and abandoned commands."""

import asyncio
import shutil
import socket

import pytest
from tests.support.waiting import until
from tests.unit.manager.daemons import Fault, hosts

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, NotAManager, SwarmLocked, SwarmnetError
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.transitions.role_change import RoleChange, RoleChangeFile

pytestmark = pytest.mark.slow


@pytest.fixture
async def pair(tmp_path_factory):
    async with hosts(tmp_path_factory.mktemp("d")) as both:
        yield both


@pytest.fixture
def host(pair):
    return pair[0]


async def test_unlock_with_a_busy_port_leaves_the_manager_locked(host):
    key = await host.create_swarm(autolock=True)
    await host.restart()
    before = host.files()
    with socket.create_server(("127.0.0.1", host.port)), pytest.raises(FailedPrecondition, match="listen"):
        await host.daemon.unlock(key)
    for command in (host.networks, host.init, host.leave):
        with pytest.raises(SwarmLocked):
            await command()
    assert (host.state, host.files()) == ("locked", before)
    await host.daemon.unlock(key)
    assert await host.has_swarm()


async def test_unlock_of_an_unusable_directory_fails_and_can_be_repeated(host):
    key = await host.create_swarm(autolock=True)
    await host.restart()
    shutil.rmtree(host.state_dir / "certificates")
    moved = (host.state_dir / "raft").rename(host.folder / "raft")
    with pytest.raises(FailedPrecondition, match="is missing"):
        await host.daemon.unlock(key)
    moved.rename(host.state_dir / "raft")
    await host.daemon.unlock(key)
    assert await host.has_swarm()


async def test_locked_manager_replaces_a_damaged_certificate(host):
    key = await host.create_swarm(autolock=True)
    await host.stop()
    (host.state_dir / "certificates/node.pem").write_text("junk")
    await host.start()
    assert host.state == "locked"
    await host.daemon.unlock(key)
    assert await host.has_swarm()


async def test_state_that_was_moved_in_under_an_inactive_daemon_is_kept(pair):
    host, other = pair
    await other.create_swarm()
    token = (await other.tokens()).manager
    await other.stop()
    for each in other.state_dir.iterdir():
        each.rename(host.state_dir / each.name)
    before = host.files()
    for command in (host.init, lambda: host.join(token, other.bootstrap)):
        with pytest.raises(FailedPrecondition, match="already holds"):
            await command()
    assert host.files() == before
    await host.restart()
    assert await host.has_swarm()


@pytest.mark.parametrize(("name", "content"), [("kek", None), ("kek", b"\xff"), ("role-change.json", b"{")])
async def test_damaged_directory_is_untouched_until_a_forced_leave(host, name, content):
    await host.create_swarm()
    await host.stop()
    path = host.state_dir / name
    path.write_bytes(content) if content else path.unlink()
    before = host.files()
    await host.start()
    for command in (host.init, host.leave):
        with pytest.raises(FailedPrecondition, match=name):
            await command()
    assert (host.state, host.files()) == ("error", before)
    await host.leave(force=True)
    assert host.files() == {}


async def test_promoted_manager_with_a_log_needs_force_to_leave(host):
    await host.create_swarm()
    await host.stop()
    RoleChangeFile(host.state_dir).save(RoleChange(CallerRole.MANAGER, ()))
    with socket.create_server(("127.0.0.1", host.port)):
        await host.start()
        with pytest.raises(FailedPrecondition, match="has a Raft log"):
            await host.leave()
        with pytest.raises(NotAManager) as refused:
            await host.networks()
    assert "swarm init" not in refused.value.hint
    assert await host.has_swarm()


async def test_forced_new_cluster_finishes_after_its_client_has_gone(pair):
    host, other = pair
    await host.create_swarm()
    await other.join((await host.tokens()).manager, host.bootstrap)
    await other.stop()
    await host.restart()
    call = asyncio.create_task(host.daemon.init(local.InitRequest(force_new_cluster=True)))
    await until(lambda: not host.daemon.info().managers, every_s=0)
    call.cancel()
    assert await host.has_swarm()


async def test_leave_that_could_not_delete_everything_can_be_repeated(host):
    await host.create_swarm(autolock=True)
    await host.restart()
    with Fault(2, lasting=True).on(host), pytest.raises(SwarmnetError, match="cannot use the state"):
        await host.leave(force=True)
    assert (host.state, bool(host.files())) == ("inactive", True)
    await host.leave()
    assert host.files() == {}


async def test_node_has_reported_its_certificate_when_init_returns(host):
    answer = await host.daemon.init(local.InitRequest())
    node = host.daemon._swarm().store.state.get(types.Node, answer.node_id)
    assert node.HasField("certificate_expires_at")
