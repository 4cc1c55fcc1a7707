"""A host with the real attacher, records and Docker driver, between fake managers and a fake kernel."""

import asyncio
import random
import shutil
from itertools import count
from pathlib import Path

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, Unavailable
from swarmnet.core.network.leases import Egress, Mount
from swarmnet.worker.attach import source
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.attach.contract import BadNamespace
from swarmnet.worker.attach.records import Records
from swarmnet.worker.common.assignment import split_attachments
from swarmnet.worker.network.interface import NetworkStatus, SandboxStatus
from swarmnet.worker.plugins.docker_driver import NetworkDriver

NETWORK = types.Network(meta=types.Meta(id="id-of-apps"), name="apps", attachable=True, internal=True)
NETWORK.subnets.add(cidr="10.0.0.0/16", gateway="10.0.0.1")


class Managers:
    """Grants addresses from 10.0.1.0 upwards, and fixed ones below. `pause` delays each call and reply."""

    def __init__(self, host: Host) -> None:
        self._host, self._numbers, self._requests = host, count(256), {}
        self.granted: dict[str, types.Task] = {}
        self.is_up, self.is_drained = True, False

    async def Attach(self, request, **_):
        await self._hop()
        if request.request_id not in self._requests:
            number = next(self._numbers)
            address = (request.address or f"10.0.{number >> 8}.{number & 255}") + "/16"
            if self.is_drained:
                raise FailedPrecondition("no suitable node", hint="Activate it.")
            if any(each.attachments[0].address == address for each in self.granted.values()):
                raise AlreadyExists(f"address {address} is already in use", hint="Choose another.")
            task = types.Task(meta=types.Meta(id=f"lease{number}"), desired_state=types.TASK_STATE_RUNNING)
            task.spec.image = "@external"
            task.attachments.add(
                network_id=NETWORK.meta.id, address=address, signature=b"s", names=request.external_names
            )
            self.granted[task.meta.id], self._requests[request.request_id] = task, task.meta.id
        await self._hop()
        return dispatcher.AttachTaskResponse(task_id=self._requests[request.request_id])

    async def RenameLease(self, request, **_):
        await self._hop()
        if task := self.granted.get(request.task_id):
            task.attachments[0].names[:] = request.names
        await self._hop()

    async def _hop(self) -> None:
        self._host.wake()
        await self._host.pause()
        if not self.is_up:
            raise Unavailable("the connection broke")


class Worker:
    """One run of the worker. Once it is dead, it changes nothing outside itself."""

    def __init__(self, host: Host) -> None:
        self._host, self.is_dead, self.woken = host, False, asyncio.Event()
        self.jobs: set[asyncio.Task] = set()
        managers = source.Managers(lambda call: call(host.managers), lambda: host.managers.is_up)
        self.attacher = Attacher(
            _Records(host, self),
            self,
            managers,
            wake=self.woken.set,
            remove_sandbox=lambda _: asyncio.sleep(0),
        )
        self.driver = NetworkDriver(host.engine, lambda: self.attacher, spares=self)
        self.driver.show([NETWORK])
        if host.saved is not None:
            self.attacher.assign(host.saved)
        for each in (self.attacher.run(), self._run_passes(), self.driver.run()):
            self.start(each)
        self.woken.set()

    def start(self, work) -> asyncio.Task:
        self.jobs.add(job := asyncio.create_task(work))
        job.add_done_callback(self.jobs.discard)
        if self.is_dead:
            job.cancel()
        return job

    def kill(self) -> None:
        self.is_dead = True
        for each in self.jobs:
            each.cancel()

    async def _run_passes(self) -> None:
        host, managers = self._host, self._host.managers
        while await self.woken.wait():
            self.woken.clear()
            if managers.is_up:
                message = dispatcher.Assignment()
                for task in managers.granted.values():
                    message.tasks.add(task=task, kind=dispatcher.TASK_KIND_LEASE)
                host.saved = split_attachments(message).leases
                self.attacher.assign(host.saved)
            if host.saved is None:
                continue
            sandboxes = self.attacher.begin_pass()
            await host.pause()
            inodes = _inodes(sandboxes)
            host.program(
                {
                    inodes[e.id]: e.endpoints[0]
                    for e in sandboxes
                    if e.id in inodes and e.endpoints[0].signature
                }
            )
            ready = SandboxStatus(Path(), "", True, {}, frozenset({NETWORK.meta.id}))
            status = NetworkStatus(dict.fromkeys(inodes, ready), dispatcher.KeyReport(), "")
            for id_, each in self.attacher.end_pass(status).items():
                if (
                    managers.is_up
                    and each.state == types.TASK_STATE_COMPLETE
                    and managers.granted.pop(id_, None)
                ):
                    self.woken.set()

    # The interfaces of Mounts and Spares

    def exists(self, path):
        return path in self._host.namespaces

    def leads_to(self, path, inode):
        return self._host.namespaces.get(path) == inode

    def inode_of(self, namespace):
        if not self.exists(namespace.path):
            raise BadNamespace(f"cannot use {namespace.path}")
        return self._host.namespaces[namespace.path]

    def check(self, namespace, interface, _adapter, _reserved=()):
        self.inode_of(namespace)
        return interface

    def mount(self, namespace, sandbox_id, egress):
        inode, path = self.inode_of(namespace), self._host.folder / f"mount{next(self._host.numbers)}"
        if not self.is_dead:
            self._host.folder.mkdir(exist_ok=True)
            path.write_text(str(inode))
        return Mount(str(path), inode, sandbox_id, egress is Egress.WORKER)

    def unmount(self, path):
        if not self.is_dead:
            Path(path).unlink(missing_ok=True)

    async def create(self, lease):
        await self._host.pause()
        return f"sv{lease.id}"

    async def delete(self, _lease):
        await self._host.pause()


def _inodes(sandboxes) -> dict[str, int]:
    mounts = {each.id: Path(each.foreign.path) for each in sandboxes}
    return {id_: int(path.read_text()) for id_, path in mounts.items() if path.exists()}


class _Records(Records):
    """The real files. Each write is a step at which anything may crash."""

    def __init__(self, host: Host, worker: Worker) -> None:
        super().__init__(host.folder, host.root)
        self._host, self._worker = host, worker

    def _may_write(self) -> bool:
        if not self._worker.is_dead and self._host.worker is self._worker:
            self._host.on_step()
        return not self._worker.is_dead

    def save(self, lease):
        if self._may_write():
            super().save(lease)

    def remove(self, key):
        if self._may_write():
            super().remove(key)

    def update_copy(self):
        if not self._worker.is_dead:
            super().update_copy()


class Host:
    """`on_step` is called before each write and each wait, and `on_pass` after each change of the kernel."""

    def __init__(self, root: Path, rng: random.Random) -> None:
        self.root, self.folder, self.rng, self.numbers = root, root / "containers", rng, count(1)
        self.managers, self.engine, self.worker, self.saved = Managers(self), None, None, None
        self.namespaces: dict[str, int] = {}
        self.plugged = {}
        """The endpoint that works in each namespace, by its number."""
        self.stall_rate = 0.03
        self.on_step = self.on_pass = lambda: None

    def start_worker(self) -> None:
        if self.worker is None or self.worker.is_dead:
            self.worker = Worker(self)

    def wake(self) -> None:
        self.worker.woken.set()

    def program(self, plugged) -> None:
        self.plugged = plugged
        self.on_pass()

    def reboot(self) -> None:
        self.worker.kill()
        shutil.rmtree(self.folder, ignore_errors=True)
        self.namespaces, self.plugged, self.saved = {}, {}, None

    def new_namespace(self, path: str) -> None:
        self.namespaces[path] = next(self.numbers)

    async def pause(self) -> None:
        self.on_step()
        await asyncio.sleep(
            self.rng.choice((0, 0.001, 0.02, 0.1)) if self.rng.random() > self.stall_rate else 3
        )
