"""Each transition of the manager daemon, with an error or a kill at each of its steps."""

import asyncio
import itertools
import shutil
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial

import pytest
from tests.e2e.manager_process import eventually
from tests.support.waiting import until
from tests.unit.manager.daemons import Fault, hosts

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition, SwarmLocked, SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.channel import bootstrap_channel
from swarmnet.manager import daemon

pytestmark = pytest.mark.extended
FORCE = local.InitRequest(force_new_cluster=True)


@pytest.fixture(autouse=True)
def quick_timers(monkeypatch):
    monkeypatch.setattr("swarmnet.manager.transitions.promotion._RETRY_S", 0.01)
    monkeypatch.setattr(daemon, "_CLOCK_CHECK_S", 0.02)


async def attempt(fault, host, command):
    """Run a command under the fault, and restart the daemon if it has exited or was killed."""
    with fault.on(host):
        with suppress(SwarmnetError):
            await command()
        if fault.lasting and fault.step:
            await host.stop()
    if host.has_exited:
        await host.restart()
    if host.state == "inactive":
        assert not (host.state_dir / "raft").exists()
        assert not (host.state_dir / "certificates").exists()
    else:
        with pytest.raises(FailedPrecondition) as refused:
            await host.daemon.init(local.InitRequest())
        assert "swarm init" not in str(refused.value)


async def settled(host, state):
    await until(lambda: host.has_exited or host.state == state)


async def add_manager(host, other):
    await other.join((await host.tokens()).manager, host.bootstrap)
    assert await other.has_swarm()


async def lose_quorum(host, other):
    await host.create_swarm()
    await add_manager(host, other)
    await other.stop()
    await host.restart()


async def start(fault, host, other, *, lost=""):
    async def command():
        with suppress(OSError):
            await host.start()

    await host.create_swarm()
    await host.stop()
    if lost:
        shutil.rmtree(host.state_dir / lost)
    await attempt(fault, host, command)
    if host.state == "error":
        assert "injected" in host.daemon.info().error
        await host.restart()
    assert await host.has_swarm()


async def start_without_certificate(fault, host, other):
    await start(fault, host, other, lost="certificates")


async def unlock(fault, host, other):
    key = await host.create_swarm(autolock=True)
    await host.restart()
    await attempt(fault, host, lambda: host.daemon.unlock(key))
    if host.state != "active":
        with pytest.raises(SwarmLocked):
            await host.networks()
        await host.daemon.unlock(key)
    assert await host.has_swarm()


async def init(fault, host, other):
    await attempt(fault, host, host.init)
    if host.state == "inactive":
        await host.init()
    assert len(await eventually(host.nodes)) == 1


async def restore(fault, host, other):
    def command():
        return host.daemon.restore(SecretBytes(bytes(32)), raw, keep_workers=False)

    await other.create_swarm()
    async with other.control() as stub:
        pieces = stub.Backup(control.BackupRequest(key=bytes(32), salt=bytes(32)))
        raw = b"".join([each.data async for each in pieces])
    await attempt(fault, host, command)
    if host.state == "inactive":
        await command()
    assert await host.has_swarm()


async def become_second_manager(fault, host, other, command):
    await attempt(fault, host, command)
    if fault.lasting and fault.passed[-1:] == ["join_raft"]:
        # Killed with the leader's answer only in memory: the manual's remedy applies.
        await host.leave()
        await eventually(lambda: other.daemon.init(FORCE))
    if host.state == "inactive":
        await command()
    assert await host.has_swarm()
    assert len(other.daemon.info().managers) == 2


async def join(fault, host, other):
    await other.create_swarm()
    command = partial(host.join, (await other.tokens()).manager, other.bootstrap)
    await become_second_manager(fault, host, other, command)


async def promotion(fault, host, other):
    async def command():
        """Act as the host's worker, with a certificate from a join token."""
        offer = await host.daemon.prepare_take_over()
        token, root = (await other.tokens()).manager, other.state_dir / "certificates/root.pem"
        request = ca_pb2.IssueCertificateRequest(
            token=token, csr_pem=offer.csr_pem, hostname="a", address=host.address, cluster_version=CURRENT
        )
        async with bootstrap_channel(root.read_bytes(), other.bootstrap) as channel:
            issued = await ca_pb2_grpc.BootstrapStub(channel).IssueCertificate(request)
        await host.daemon.take_over(
            local.TakeOverRequest(
                certificate_pem=issued.certificate_pem,
                root_certificate_pem=issued.root_certificate_pem,
                manager_addresses=issued.manager_addresses,
            )
        )
        await until(lambda: host.has_exited or host.state == "active" or host.daemon.info().error)

    await other.create_swarm()
    await become_second_manager(fault, host, other, command)


async def demotion(fault, host, other):
    is_demoted, handed_over = asyncio.Event(), set()

    async def wait_for_demotion(*_):
        await is_demoted.wait()
        return ()

    async def hand_over(_, identity, *__):
        handed_over.add(identity.node_id)

    async def command():
        is_demoted.set()
        await settled(host, "inactive")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(daemon, "wait_for_demotion", wait_for_demotion)
        patch.setattr(daemon, "hand_over", hand_over)
        key, node_id = await host.create_swarm(autolock=True), host.daemon.info().node_id
        with fault.on(host):
            await command()
            await host.stop()
        await host.start()
        if host.state == "locked":
            await host.daemon.unlock(key)
        await until(lambda: host.state == "inactive")
    assert (handed_over, host.files()) == ({node_id}, {})


async def forced_new_cluster(fault, host, other):
    await lose_quorum(host, other)
    await attempt(fault, host, lambda: host.daemon.init(FORCE))
    assert host.state == "active"
    if len(host.daemon.info().managers) > 1:
        await host.daemon.init(FORCE)
    assert await host.has_swarm()
    assert len(await host.nodes()) == 1


async def certificate_replacement(fault, host, other):
    """Without a leader, the manager restarts to read the root key from its disk."""

    class NextYear:
        @staticmethod
        def now(zone):
            return datetime.now(zone) + timedelta(days=365)

    async def command():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(daemon, "datetime", NextYear)
            await until(lambda: fault.passed or fault.step)
            await until(lambda: host.has_exited or host.state != "pending")

    await lose_quorum(host, other)
    certificate = (path := host.state_dir / "certificates/node.pem").read_bytes()
    await attempt(fault, host, command)
    if host.state == "error":
        assert "injected" in host.daemon.info().error
        await host.restart()
    assert path.read_bytes() == certificate
    await host.daemon.init(FORCE)
    assert await host.has_swarm()


async def leave_as_last_manager(fault, host, other):
    await host.create_swarm()
    await attempt(fault, host, lambda: host.leave(force=True))
    if host.state != "inactive":
        assert await host.has_swarm()
        await host.leave(force=True)
    assert (host.state, host.files()) == ("inactive", {})


async def leave_while_locked(fault, host, other):
    key = await host.create_swarm(autolock=True)
    await host.restart()
    await attempt(fault, host, lambda: host.leave(force=True))
    if host.state != "inactive":
        await host.daemon.unlock(key)
        assert await host.has_swarm()
        await host.leave(force=True)
    assert (host.state, host.files()) == ("inactive", {})


async def leave(fault, host, other):
    await other.create_swarm()
    await add_manager(other, host)
    await attempt(fault, host, host.leave)
    if "depart" not in fault.passed:
        assert await host.has_swarm()
        await eventually(lambda: asyncio.gather(host.leave()))
    elif host.state != "inactive":  # it cannot tell its own departure from a removal after a split
        await host.leave(force=True)
    assert (host.state, host.files()) == ("inactive", {})
    assert len(await eventually(other.nodes)) == 1


@pytest.mark.parametrize("lasting", [False, True], ids=["error", "kill"])
@pytest.mark.parametrize(
    "transition",
    [
        start,
        start_without_certificate,
        unlock,
        init,
        restore,
        join,
        promotion,
        demotion,
        forced_new_cluster,
        certificate_replacement,
        leave_as_last_manager,
        leave_while_locked,
        leave,
    ],
)
async def test_transition_survives_a_fault_at_each_step(tmp_path_factory, transition, lasting):
    for number in itertools.count():
        fault, folder = Fault(number, lasting=lasting), tmp_path_factory.mktemp("d")
        try:
            async with hosts(folder) as (host, other):
                await transition(fault, host, other)
        except BaseException as error:
            error.add_note(f"The fault was at step {number}: {fault.step}")
            raise
        shutil.rmtree(folder)
        if not fault.step:
            break
    assert number > 2, "the transition has steps"
