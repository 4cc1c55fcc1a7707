"""A failure, and a kill, at each step of each of the worker's transitions.

The steps are found by running a transition: its changes of files, and its calls of the kernel and gossip. A
kill is a restart on a copy of the directories as they were just before the step.
"""

import asyncio
import errno
import itertools
import os
import shutil
import threading
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.memory_store import MemoryStore
from tests.unit.stand_in_manager import WORKER, StandIn, assignment, running
from tests.unit.worker.session.test_worker_promotion import take_over_request
from tests.unit.worker.test_worker_local import Host, QuietGossip, QuietKernel

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1.images_pb2 import ImagesQuestion
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.worker.cluster_store import store_mode
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.orchestrator.executors import Executors
from swarmnet.worker.orchestrator.process.shims import ShimStarter

pytestmark = pytest.mark.extended
DATA = ("state/volumes/db/rows", "store/app/rootfs/program")
MEMBERSHIP = ("state/certificates/node.*", "state/managers.json", "run/pair.key", "run/epoch-pair-keys/*")


class Manager(StandIn):
    """A manager that accepts every session, or ends it with `removed` once that is set."""

    removed = None

    async def serve(self):
        async def close_after(stream):
            while await stream.said.get() is not None:
                pass
            stream.close()

        async with asyncio.TaskGroup() as group:
            while True:
                self.current = await self.streams.get()
                if self.removed is None:
                    self.current.assign(assignment(self))
                else:
                    self.remove(self.removed)
                group.create_task(close_after(self.current))

    def remove(self, removed):
        self.removed = removed
        self.current.answers.put_nowait(dispatcher.ManagerMessage(removed=removed))


@pytest.fixture
async def manager(monkeypatch):
    monkeypatch.setattr(ShimStarter, "prepare", lambda *_: None)  # no task starts
    monkeypatch.setattr(os, "fsync", lambda _: None)
    async with running(manager := Manager()):
        serving = asyncio.create_task(manager.serve())
        yield manager
        serving.cancel()


class Faults:
    """Fails one step of a transition, and keeps the disk of that moment as the host `killed`."""

    def __init__(self, folder, monkeypatch):
        self._folder, self._left, self._lock = folder, 0, threading.Lock()
        for owner, name in ((os, "replace"), (os, "unlink"), (os, "fsync"), (Path, "touch")):
            monkeypatch.setattr(owner, name, self._wrap(getattr(owner, name)))
        for owner, names in (
            (QuietKernel, ("start", "remove_all", "close")),
            (QuietGossip, ("start", "leave")),
            (Executors, ("adopt", "forget_all")),
        ):
            for name in names:
                monkeypatch.setattr(owner, name, self._wrap(getattr(owner, name)))

    def _wrap(self, function):
        def call(*arguments, **options):
            with self._lock:  # no other thread renames a file during the copy
                if function.__name__ != "unlink" or os.path.lexists(arguments[0]):
                    self._left -= 1
                    if self._left == 0:
                        shutil.copytree(root(self._host), root(self.killed), dirs_exist_ok=True)
                        self.has_failed = True
                        raise OSError(errno.EIO, f"injected in {function.__name__}{arguments}")
                return function(*arguments, **options)

        return call

    def hosts(self):
        """Yield a new host for each step, until a transition has fewer steps."""
        for step in itertools.count(1):
            self._step, self.has_failed = step, False
            self._host, self.killed = (new_host(self._folder / f"{each}{step}") for each in "hk")
            yield self._host
            if not self.has_failed:
                assert step > 2
                return

    def __enter__(self):
        self._left = self._step

    def __exit__(self, *_):
        with self._lock:
            self._left = 0


@pytest.fixture
def faults(tmp_path, monkeypatch, manager):
    return Faults(tmp_path, monkeypatch)


def root(host):
    return host.config.state_dir.parent


def write(host, *names):
    for name in names:
        (root(host) / name).parent.mkdir(parents=True, exist_ok=True)
        (root(host) / name).write_text("{}")


def new_host(folder):
    folder.mkdir(exist_ok=True)
    write(host := Host(folder), *DATA)
    return host


def files(host, *patterns):
    found = (each for pattern in patterns for each in root(host).glob(pattern))
    return {each.name: each.read_bytes() for each in found if each.suffix != ".new"}


async def stop(worker):
    await asyncio.sleep(0)  # Python warns of jobs that are cancelled before their first step
    await worker.stop()


@asynccontextmanager
async def started(host):
    worker = host.make()
    try:
        await worker.start()
        yield worker
    finally:
        await stop(worker)
    assert len(files(host, *DATA)) == len(DATA)


async def join(worker, manager):
    await worker.join(local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap]))


async def take_over(worker, manager):
    await worker.take_over(take_over_request(manager, (await worker.prepare_take_over()).csr_pem))


async def is_active(worker):
    await until(lambda: worker.info().state == "active")


def assert_outside(worker, host):
    assert (worker.info().state, worker.info().error) == ("inactive", "")
    assert not files(host, *MEMBERSHIP)


async def test_failed_start_keeps_the_membership(faults, manager):
    for host in faults.hosts():
        async with started(host) as worker:
            await join(worker, manager)
        before, worker = files(host, "state/certificates/*"), host.make()
        with faults, suppress(OSError, SwarmnetError):
            await worker.start()
        await stop(worker)
        for each in (host, faults.killed) if faults.has_failed else ():
            async with started(each) as worker:
                await is_active(worker)
                assert files(each, "state/certificates/*") == before


@pytest.mark.parametrize("enter", [join, take_over])
async def test_failed_join_leaves_nothing_and_can_be_repeated(faults, manager, enter):
    for host in faults.hosts():
        async with started(host) as worker:
            try:
                with faults:
                    await enter(worker, manager)
            except FailedPrecondition:
                assert_outside(worker, host)
                await enter(worker, manager)
            await is_active(worker)
        assert not [each for each in asyncio.all_tasks() if "Executors" in repr(each)]
        async with started(faults.killed) as worker:
            if not worker.info().node_id:
                assert_outside(worker, faults.killed)
                await enter(worker, manager)
            await is_active(worker)


async def test_failed_leave_is_reported_and_can_be_repeated(faults, manager):
    for host in faults.hosts():
        async with started(host) as worker:
            await join(worker, manager)
            before = files(host, "state/certificates/*")
            write(host, "run/epoch-pair-keys/network")
            try:
                with faults:
                    await worker.leave()
            except FailedPrecondition:
                if (info := worker.info()).state == "active":
                    assert info.manager_id
                    assert files(host, "state/certificates/*") == before
                else:
                    assert (info.state, info.node_id) == ("error", "")
                    assert "swarm leave --worker" in info.error
                    with pytest.raises(FailedPrecondition, match="tasks may still use them"):
                        await worker.manage_images(ImagesQuestion(remove="app"))
                await worker.leave()
            assert_outside(worker, host)
            assert any("remove_all" in each.calls for each in host.kernels)
            assert "stop" in host.gossip.calls
        async with started(faults.killed) as worker:
            if worker.info().node_id:
                await is_active(worker)
                await worker.leave()
            assert_outside(worker, faults.killed)


@pytest.mark.parametrize("promoted", [False, True])
async def test_restart_finishes_a_failed_removal_or_promotion(faults, manager, promoted):
    async def has_left(worker):
        await until(lambda: worker.info().state in ("inactive", "error"))

    for host in faults.hosts():
        manager.removed = None
        async with started(host) as worker:
            await join(worker, manager)
            with faults:
                manager.remove(dispatcher.Removed(reason="test", promoted=promoted))
                await has_left(worker)
            if worker.failed.done():
                assert worker.failed.exception().message in worker.info().error
            else:
                assert not files(host, *MEMBERSHIP)
        for each in (host, faults.killed):
            async with started(each) as worker:
                await has_left(worker)
                assert not files(each, *MEMBERSHIP)
            if promoted:  # the node returns with the same ID
                assert all(kernel.kept_ledger for kernel in each.kernels if "remove_all" in kernel.calls)


async def test_join_finishes_a_leave_that_the_start_could_not(faults, manager):
    for host in faults.hosts():
        write(host, "state/leaving", "state/managers.json", "state/certificates/node.key")
        worker = host.make()
        with faults:
            await worker.start()
        if worker.info().state != "error":
            assert_outside(worker, host)
        await join(worker, manager)
        await stop(worker)
        assert not files(host, "state/leaving")


async def test_failed_start_in_store_mode_is_not_ready_and_can_be_repeated(faults, monkeypatch):
    monkeypatch.setattr(store_mode, "open_store", lambda _: MemoryStore())
    address = parse("etcd://127.0.0.1:2379", [])

    def make(host):
        return store_mode.StoreModeWorker(host.config, address, lambda _: QuietKernel())

    for host in faults.hosts():
        worker = make(host)
        try:
            with faults:
                await worker.start()
        except OSError, SwarmnetError:
            assert (await worker.reading()).error == "starting"
        await stop(worker)
        for each in (host, faults.killed):
            await (worker := make(each)).start()
            await stop(worker)
            assert len(files(each, *DATA)) == len(DATA)


async def test_marker_of_an_earlier_leave_does_not_end_a_later_membership(tmp_path, manager):
    """Earlier releases kept the marker of a failed leave when the node joined again."""
    async with started(host := new_host(tmp_path)) as worker:
        await join(worker, manager)
    write(host, "state/leaving")
    async with started(host) as worker:
        await is_active(worker)
    assert not files(host, "state/leaving")


@pytest.mark.parametrize("command", [join, take_over, lambda worker, _: worker.leave()])
async def test_identity_that_was_put_back_is_not_overwritten(tmp_path, manager, command):
    async with started(host := new_host(tmp_path)) as worker:
        await join(worker, manager)
    before, certificate = files(host, "state/certificates/*"), tmp_path / "state/certificates/node.pem"
    certificate.rename(tmp_path / "kept")
    async with started(host) as worker:
        (tmp_path / "kept").rename(certificate)
        with pytest.raises(FailedPrecondition, match="Restart swarmnet-worker"):
            await command(worker, manager)
    async with started(host) as worker:
        await is_active(worker)
    assert files(host, "state/certificates/*") == before


async def test_join_that_is_cancelled_while_it_writes_agrees_with_the_disk(tmp_path, manager, monkeypatch):
    reached, proceed, save = threading.Event(), threading.Event(), IdentityFiles.save

    def slow(*arguments):
        save(*arguments)
        reached.set()
        proceed.wait(TIMEOUT_S)

    monkeypatch.setattr(IdentityFiles, "save", slow)
    async with started(new_host(tmp_path)) as worker:
        joining = asyncio.create_task(join(worker, manager))
        await until(reached.is_set)
        joining.cancel()
        proceed.set()
        await asyncio.wait({joining})
        assert worker.info().node_id == WORKER
