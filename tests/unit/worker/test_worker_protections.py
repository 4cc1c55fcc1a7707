"""The worker connects each protection to the events that need it, in a swarm and in store mode."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.waiting import poll, until
from tests.unit.host.node.test_renewal import rotate
from tests.unit.memory_store import MemoryStore
from tests.unit.stand_in_manager import assignment
from tests.unit.worker.session.test_worker_promotion import ManagerDaemon, joined
from tests.unit.worker.test_worker_local import QuietKernel, host, info, manager, with_network

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor import abilities as doctor
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.identity.session_proof import is_renewal_signed_by, is_signed_by
from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.worker import command
from swarmnet.worker.cluster_store import store_mode
from swarmnet.worker.common import runtime
from swarmnet.worker.network.firewall import firewall_watch
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.network.overlay import plaintext_sinks
from swarmnet.worker.orchestrator import executors
from swarmnet.worker.orchestrator.process.shims import ShimStarter
from swarmnet.worker.system import memory, saved_state

__all__ = ["host", "manager"]


@pytest.fixture(autouse=True)
def spies(monkeypatch):
    """Replace the sources of the host's events, and the garbage collector."""
    made = SimpleNamespace(firewall=AsyncMock(), restore=AsyncMock(), collect=Mock())
    monkeypatch.setattr(firewall_watch, "watch", made.firewall)
    monkeypatch.setattr(saved_state, "watch", made.restore)
    monkeypatch.setattr(runtime, "Sweeper", partial(memory.Sweeper, made.collect))
    monkeypatch.setattr(memory, "SWEEP_AFTER_S", 0)
    monkeypatch.setattr(plaintext_sinks, "_PERIOD_S", 0.01)
    monkeypatch.setattr(QuietKernel, "ledger_number", 41)
    monkeypatch.setattr(ShimStarter, "prepare", lambda *_: None)  # no task starts
    monkeypatch.setattr("swarmnet.worker.network.reconciler.REPAIR_PERIOD_S", 1e6)
    monkeypatch.setattr("swarmnet.worker.session.promotion.POLL_S", 0.01)
    return made


@pytest.fixture
async def session(host, manager):
    async with host.up() as stub:
        stream = await joined(stub, manager)
        stream.hello = await stream.next("hello")
        await until(lambda: host.kernel.desired and manager.reports)
        yield stream


def store_worker(host):
    return store_mode.StoreModeWorker(host.config, parse("etcd://127.0.0.1:2379", []), lambda _: host.kernel)


@pytest.fixture
async def in_store_mode(host, monkeypatch):
    monkeypatch.setattr(store_mode, "open_store", lambda _: MemoryStore())
    await (worker := store_worker(host)).start()
    await until(lambda: host.kernel.desired)
    yield
    await worker.stop()


@pytest.fixture(params=["session", "in_store_mode"])
def kernel(request, host):
    request.getfixturevalue(request.param)
    return host.kernel


async def test_flushed_sas_and_firewall_rules_are_repaired_at_once(kernel, spies):
    on_removal, on_filter = spies.firewall.await_args.args
    assert on_filter == kernel.admit_tunnels
    on_removal()
    await until(lambda: kernel.repair_count == 1)
    kernel.on_flush()
    await until(lambda: kernel.repair_count == 2)


async def test_restore_from_a_snapshot_replaces_the_keys(kernel, spies):
    await spies.restore.await_args.args[0]()
    assert kernel.rollback == 42


async def test_exhausted_key_starts_a_pass(kernel):
    for _ in range(10):  # more than the start causes
        kernel.desired.clear()
        kernel.on_soft_limit()
        await until(lambda: kernel.desired)


async def test_second_worker_cannot_share_the_ledger(kernel, host):
    with pytest.raises(FailedPrecondition, match="another swarmnet-worker is using"):
        await store_worker(host).start()


async def test_hello_is_signed_and_reports_carry_the_ledgers_number(session, host):
    hello = session.hello
    assert is_signed_by(hello, hello.signing_key)
    assert hello.pair_key == host.kernel.desired[-1].pair_key.public
    assert hello.ledger == (await session.next("keys")).ledger == 41


async def test_new_root_causes_a_signed_renewal_that_is_saved(session, host, manager):
    rotate(manager)
    file = IdentityFiles(host.config.state_dir, Plain()).certificate
    before = file.read_bytes()
    session.assign(assignment(manager, root_certificate_pem=manager.roots_pem.decode()))
    await until(lambda: file.read_bytes() != before)
    assert is_renewal_signed_by(manager.renewals[0], session.hello.signing_key)


async def test_doctor_calls_missing_esp_a_problem_only_while_the_swarm_may_need_it(host, manager):
    async def is_shown_as(label):
        return ("ESP", label) in {(each.subject, each.label) for each in doctor.findings(await info(stub))}

    async with host.up() as stub:
        stream = await joined(stub, manager)
        assert await is_shown_as("problem")
        stream.assign(assignment(manager, needs_no_esp=True))
        await poll(partial(is_shown_as, "hint"))


async def test_request_for_a_managers_certificate_is_signed(session, host, manager):
    async with ManagerDaemon().up(host.config.manager_socket):
        session.assign(assignment(manager, become_manager=True))
        await until(lambda: manager.renewals)
    assert is_renewal_signed_by(manager.renewals[0], session.hello.signing_key)


@pytest.mark.parametrize("dropped", ["key", "secret"])
async def test_memory_is_swept_after_a_drop(session, host, manager, spies, dropped):
    sent = with_network(manager)
    sent.blobs.append(dispatcher.AssignedBlob(id="s", data=b"secret"))
    session.assign(sent)
    await until(lambda: host.kernel.desired[-1].networks)
    assert not spies.collect.called
    session.assign(assignment(manager, blobs=sent.blobs) if dropped == "key" else with_network(manager))
    await until(lambda: spies.collect.called)


async def test_sender_of_plaintext_is_reported(host, manager, monkeypatch):
    sender = Mock(network_name="net", address="192.0.2.9")
    monkeypatch.setattr(QuietKernel, "plaintext_senders", AsyncMock(return_value={sender: 1}))
    async with host.up() as stub:

        async def is_reported():
            return types.CONDITION_KIND_PLAINTEXT in [each.kind for each in (await info(stub)).conditions]

        await joined(stub, manager)
        await poll(is_reported)


async def test_restarted_worker_maintains_its_networks_without_a_manager(host, manager, monkeypatch):
    monkeypatch.setattr("swarmnet.worker.swarm_mode.saved_assignment.is_in_memory", lambda _: True)
    async with host.up() as stub:
        (await joined(stub, manager)).assign(with_network(manager))
        await until(lambda: host.kernel.desired and host.kernel.desired[-1].networks)
    (before,) = host.kernel.desired[-1].networks
    async with host.up():
        await until(lambda: host.kernel.desired)
    (after,) = host.kernel.desired[0].networks
    assert replace(after, epochs=before.epochs) == before  # pair keys compare by identity
    keys = [[(e.secret, e.role, e.own_pair_key.public) for e in each.epochs.live] for each in (after, before)]
    assert keys[0] == keys[1]


async def test_failed_protection_ends_the_worker(host, manager, spies):
    IdentityFiles(host.config.state_dir, Plain()).save(manager.worker())
    spies.firewall.side_effect = error = OSError("no netlink")
    await (worker := host.make()).start()
    await until(worker.failed.done)
    await worker.stop()
    assert worker.failed.exception() is error


async def test_workers_directories_are_hidden_from_tasks(host, manager, monkeypatch):
    monkeypatch.setattr(executors, "Executor", executor := Mock(wraps=executors.Executor))
    async with host.up() as stub:
        await joined(stub, manager)
    assert set(executor.call_args.args[2]) == {
        host.config.state_dir,
        host.config.run_dir,
        host.config.image_store,
    }


@pytest.mark.parametrize("offload", [False, True])
async def test_daemon_passes_on_its_boot_key_and_its_choice_of_offload(host, manager, monkeypatch, offload):
    network = "swarmnet.worker.network"
    monkeypatch.setattr(f"{network}.firewall.libnftables.check_version", lambda: None)
    monkeypatch.setattr(f"{network}.datapath.datapath.Datapath", datapath := Mock(return_value=host.kernel))
    monkeypatch.setattr(f"{network}.gossip.transport.Gossip", gossip := Mock(return_value=host.gossip))
    host.make = partial(command._make_worker, replace(host.config, esp_offload=offload))
    async with host.up() as stub:
        hello = await (await joined(stub, manager)).next("hello")
    assert gossip.call_args.kwargs["pair_key"].public == hello.pair_key
    datapath.assert_called_once_with(host.config.run_dir, host.config.state_dir, (), offload=offload)
