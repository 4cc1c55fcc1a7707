"""Manager daemons in the test's process, with a fault at any step of a transition."""

import errno
import itertools
import os
import threading
from contextlib import asynccontextmanager, contextmanager

import grpc.aio
import pytest
from tests.e2e.manager_process import Manager, await_rpc, eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import control_pb2_grpc
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.identity.unlock_key import parse_unlock_key
from swarmnet.manager import active, daemon
from swarmnet.manager.raft.transport.wire import Wire
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions import init_and_join

_CALLS = (
    (active, "make_nodes_server"),
    (active, "make_bootstrap_server"),
    (Wire, "open"),
    (active.ActiveManager, "wait_until_leading"),
    (init_and_join, "enrol"),
    (init_and_join, "join_raft"),
    (daemon, "depart"),
    (daemon, "make_socket_server"),
)


class Host(Manager):
    """A daemon and its directories. Commands go through its unix socket."""

    daemon = None

    @property
    def state_dir(self):
        return self.folder / "state"

    @property
    def state(self):
        return self.daemon.info().state

    async def start(self):
        for name in ("state", "run"):
            (self.folder / name).mkdir(parents=True, exist_ok=True)
        listeners = self.address, self.bootstrap, f"127.0.0.1:{self.raft_port}"
        self.daemon = daemon.Daemon(Settings(self.state_dir, self.folder / "run", *listeners, "127.0.0.1"))
        try:
            await self.daemon.start()
        except Exception:
            await self.stop()
            raise

    async def stop(self):
        stopping, self.daemon = self.daemon, None
        if stopping is not None:
            await stopping.stop()
            with stopping._files._changing:  # a process would wait for a renewal's thread before it exits
                pass
            if stopping.failed.done():
                stopping.failed.exception()

    async def restart(self):
        await self.stop()
        await self.start()

    @property
    def has_exited(self):
        return self.daemon is None or self.daemon.failed.done()

    @asynccontextmanager
    async def control(self):
        async with grpc.aio.insecure_channel(self.socket) as channel:
            yield control_pb2_grpc.ControlStub(channel)

    async def create_swarm(self, *, autolock=False):
        """Create a swarm with the network "precious". Return its unlock key, if any."""
        await self.daemon.init(local.InitRequest(autolock=autolock))
        await self.create_network("precious")
        if not autolock:
            return None
        async with self.control() as stub:
            answer = await await_rpc(stub.GetUnlockKey(control.GetUnlockKeyRequest()))
        return parse_unlock_key(answer.unlock_key)

    async def has_swarm(self):
        return await eventually(self.networks) == {"precious"}

    def files(self):
        """Return the contents of the swarm's files, by path."""
        found = (each for each in self.state_dir.rglob("*") if each.is_file())
        return {each: each.read_bytes() for each in found if not each.name.startswith(("lock", "release"))}


@asynccontextmanager
async def hosts(folder):
    """Yield two hosts that are in no swarm."""
    both = Host(folder / "a"), Host(folder / "b")
    try:
        for each in both:
            await each.start()
        yield both
    finally:
        for each in both:
            await each.stop()


class Fault:
    """A failure of one step: a rename, deletion or directory sync, a listener, or a call to the swarm.

    A `lasting` fault also fails all later steps, and so leaves the disk as a kill would.
    """

    def __init__(self, number, *, lasting):
        self.lasting, self.step = lasting, ""
        self._left = itertools.count(number, -1)
        self.passed = []

    def _take(self, step, error):
        if next(self._left) == 0 or (self.step and self.lasting):
            self.step = self.step or step
            raise error
        self.passed.append(step)

    def _on_disk(self, real, folder):
        def call(target, *args, **options):
            if isinstance(target, int):
                path = os.readlink(f"/proc/self/fd/{target}")
                counts = os.path.isdir(path) and not self.lasting
            else:
                parent = options.get("dir_fd")
                path = os.path.join(os.readlink(f"/proc/self/fd/{parent}") if parent else "", target)
                counts = os.path.exists(path)
            # Raft's own threads take no part in transitions, and the simulations fail their writes.
            is_daemon = threading.current_thread().name.startswith(("MainThread", "asyncio"))
            if counts and is_daemon and path.startswith(folder):
                self._take(f"{real.__name__} {path.removeprefix(folder)}", OSError(errno.EIO, "injected"))
            return real(target, *args, **options)

        return call

    def _on_call(self, real):
        async def call(*args, **options):
            self._take(real.__name__, FailedPrecondition("injected"))
            return await real(*args, **options)

        return call

    @contextmanager
    def on(self, host):
        with pytest.MonkeyPatch.context() as patch:
            for name in ("replace", "unlink", "rmdir", "fsync"):
                patch.setattr(os, name, self._on_disk(getattr(os, name), str(host.state_dir)))
            for owner, name in _CALLS:
                patch.setattr(owner, name, self._on_call(getattr(owner, name)))
            yield
