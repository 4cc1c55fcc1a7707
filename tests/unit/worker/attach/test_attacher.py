"""Leases on a worker, with real namespaces but fake managers and a fake data path."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    Unavailable,
)
from swarmnet.core.network import leases
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.leases import Key, Lease, State, Want
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.attach import attacher, mounts, records, source
from swarmnet.worker.attach.attacher import Request
from swarmnet.worker.attach.mounts import Namespace
from swarmnet.worker.common.assignment import split_attachments
from swarmnet.worker.network.interface import NetworkStatus, Sandbox, SandboxStatus
from swarmnet.worker.network.overlay import namespaces

pytestmark = pytest.mark.root
WEB, TAKEN_PORT = HostPort("tcp", 8080, 80), HostPort("tcp", 22, 22)
STORED_FIELDS = {
    *("key", "id", "network", "endpoint", "names", "is_fixed", "is_retained", "note"),
    *("mount", "path", "interface", "position", "ports"),
}


class Node:
    """An attacher, the managers' view of its leases (`granted`), and the sandboxes of its last pass."""

    def __init__(self, root: Path) -> None:
        self.root, self.folder = root, root / "containers"
        self.is_online, self.lost_replies = True, 0
        self.networks = {"front": "id-1", "back": "id-2"}
        self.refused: list[str] = []
        """The unknown networks that were requested."""
        self.granted: dict[str, types.Task] = {}
        self.requests: dict[str, str] = {}
        self.suspended, self.taken = set[str](), set[str]()
        self.sandboxes: list[Sandbox] = []
        self.wake, self._passed = asyncio.Event(), asyncio.Event()
        (root / "runtime").mkdir()
        self.start()

    def start(self) -> None:
        self.attacher = attacher.Attacher(
            records.Records(self.folder, self.root),
            mounts.Mounts(self.folder),
            source.Managers(lambda call: call(self), lambda: self.is_online),
            wake=self.wake.set,
            remove_sandbox=lambda _: asyncio.sleep(0),
        )
        self._jobs = [asyncio.create_task(each) for each in (self.attacher.run(), self._run_passes())]
        self.wake.set()

    async def stop(self) -> None:
        await cancel_and_wait(*self._jobs)

    def namespace(self, name: str) -> Path:
        if not (path := self.root / "runtime" / name).exists():
            path.touch()
            with namespaces.in_temporary_namespace():
                namespaces.mount_current(path)
        return path

    async def attach(self, name: str = "box", timeout_s: float = TIMEOUT_S, **fields: Any) -> Lease:
        key = Key("cni", name, fields.get("interface", "eth0"))
        request = Request(key, Namespace(str(self.namespace(name))), "front", "eth0", [name])
        return await self.attacher.attach(replace(request, **fields), timeout_s=timeout_s)

    def plugged(self) -> list[str]:
        return [e.addresses[0] for sandbox in self.sandboxes for e in sandbox.endpoints if e.signature]

    async def until(self, condition: Callable[[], object]) -> None:
        self.wake.set()
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                self._passed.clear()
                await self._passed.wait()
                if condition():
                    return

    async def Attach(self, request: dispatcher.AttachTaskRequest, **_: Any) -> dispatcher.AttachTaskResponse:
        if request.request_id not in self.requests:
            if (
                network_id := self.networks.get(request.network, request.network)
            ) not in self.networks.values():
                self.refused.append(request.network)
                self.wake.set()
                raise NotFound("no such network")
            address = (request.address or f"10.0.0.{len(self.requests) + 2}") + "/24"
            if address in self.taken | {each.attachments[0].address for each in self.granted.values()}:
                raise AlreadyExists("the address is in use")
            id_ = self.requests[request.request_id] = f"lease{len(self.requests)}"
            task = self.granted[id_] = types.Task(meta=types.Meta(id=id_))
            task.spec.image, task.desired_state = "@external", types.TASK_STATE_RUNNING
            task.attachments.add(
                network_id=network_id, address=address, signature=b"s", names=request.external_names
            )
            self.wake.set()
        if self.lost_replies:
            self.lost_replies -= 1
            raise Unavailable("the connection broke")
        return dispatcher.AttachTaskResponse(task_id=self.requests[request.request_id])

    async def RenameLease(self, request: dispatcher.RenameLeaseRequest, **_: Any) -> None:
        self.granted[request.task_id].attachments[0].names[:] = request.names
        self.wake.set()

    async def _run_passes(self) -> None:
        while await self.wake.wait():
            self.wake.clear()
            if self.is_online:
                message = dispatcher.Assignment(ended_tasks=self.suspended)
                for id_ in self.granted.keys() - self.suspended:
                    message.tasks.add(task=self.granted[id_], kind=dispatcher.TASK_KIND_LEASE)
                self.attacher.assign(split_attachments(message).leases)
            self.sandboxes = self.attacher.begin_pass()
            status = NetworkStatus({e.id: status_of(e) for e in self.sandboxes}, dispatcher.KeyReport(), "")
            reported = self.attacher.end_pass(status)
            for id_, each in reported.items() if self.is_online else ():
                self.granted[id_].retained = each.retained
                if each.state == types.TASK_STATE_COMPLETE:
                    del self.granted[id_]
                    self.wake.set()
            self._passed.set()


def status_of(sandbox: Sandbox) -> SandboxStatus:
    error = "port 22 is in use" if TAKEN_PORT in sandbox.host_ports else ""
    errors = {each.network_id: error for each in sandbox.endpoints}
    return SandboxStatus(Path(), error, not error, errors, frozenset(() if error else errors))


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(attacher, "_SWEEP_S", 0.01)
    yield (node := Node(tmp_path))
    await node.stop()
    for folder in (node.folder, tmp_path / "runtime"):
        records.erase(folder, tmp_path)


async def test_networks_share_a_sandbox_that_outlasts_the_first_and_a_restart(node: Node) -> None:
    front = await node.attach(ports=(WEB,))
    back = await node.attach(network="back", interface="eth1", ports=(WEB,))
    (both,) = node.sandboxes
    assert [(each.id, each.interface) for each in both.endpoints] == [(front.id, "eth0"), (back.id, "eth1")]
    assert both.host_ports == (WEB,)
    with pytest.raises(AlreadyExists, match="already on network back"):
        await node.attach(network="back", interface="eth2")
    await node.attacher.detach(front.key)
    await node.stop()
    node.start()
    await node.until(lambda: len(node.granted) == 2)
    assert node.sandboxes == [replace(both, endpoints=both.endpoints[1:])]


async def test_restart_keeps_the_address_without_managers(node: Node) -> None:
    lease = await node.attach()
    await node.attacher.detach(lease.key)
    assert (node.sandboxes, node.granted[lease.id].retained) == ([], True)
    node.is_online = False
    await node.attach()
    assert node.plugged() == ["10.0.0.2/24"]


async def test_reboot_keeps_the_address(node: Node) -> None:
    await node.attach()
    await node.stop()
    for file in [*node.folder.iterdir(), node.namespace("box")]:
        mounts.unmount(file)
    node.folder.rmdir()
    node.start()
    await node.attach()
    assert node.plugged() == ["10.0.0.2/24"]


@pytest.mark.parametrize("cause", ["expiry", "recall"])
async def test_retention_ends(node: Node, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    stopped, running = await node.attach("stopped"), await node.attach("running")
    if cause == "expiry":
        monkeypatch.setattr(leases, "RETAIN_S", 0)
    await node.attacher.detach(stopped.key)
    for task in node.granted.values() if cause == "recall" else ():
        task.desired_state = types.TASK_STATE_SHUTDOWN
    await node.until(lambda: node.granted.keys() == {running.id})
    assert node.plugged() == ["10.0.0.3/24"]


async def test_suspended_lease_keeps_its_interface_and_is_not_replaced(node: Node) -> None:
    lease, other = await node.attach(), await node.attach("other")
    node.suspended.add(lease.id)
    del node.granted[lost := other.id]
    await node.until(lambda: node.attacher.get(other.key).id != lost and node.plugged())
    assert (len(node.sandboxes), node.plugged(), len(node.requests)) == (2, ["10.0.0.3/24"], 3)
    node.suspended.clear()
    await node.until(lambda: node.plugged() == ["10.0.0.2/24", "10.0.0.3/24"])


async def test_lost_address_is_changed_only_if_it_is_not_fixed(node: Node) -> None:
    await node.attach("fixed", address="10.0.0.99")
    await node.attach("free")
    node.taken.update(node.plugged())
    node.granted.clear()
    await node.until(node.plugged)
    assert node.plugged() == ["10.0.0.4/24"]
    node.taken.clear()
    await node.until(lambda: "10.0.0.99/24" in node.plugged())


async def test_lost_lease_is_not_replaced_on_another_network_of_the_same_name(node: Node) -> None:
    await node.attach()
    removed, node.networks["front"] = node.networks["front"], "id-3"
    node.granted.clear()
    await node.until(lambda: node.refused or node.granted)
    assert (set(node.refused), node.granted, node.plugged()) == ({removed}, {}, [])


@pytest.mark.parametrize("network", ["front", "id-1"])
async def test_retained_lease_is_found_by_its_networks_name_or_id(node: Node, network: str) -> None:
    lease = await node.attach()
    await node.attacher.detach(lease.key)
    assert (await node.attach(network=network)).id == lease.id


@pytest.mark.parametrize("retain", [True, False])
async def test_fixed_address_passes_to_the_next_container(node: Node, retain: bool) -> None:
    old = await node.attacher.reserve(Want(Key("cni", "old", "eth0"), "front", ("old",), "10.0.0.99"))
    with pytest.raises(AlreadyExists):
        await node.attach("new", address="10.0.0.99")
    await node.attacher.detach(old.key, retain=retain)
    await node.attach("new", address="10.0.0.99")
    assert "old" not in node.sandboxes[0].endpoints[0].names
    await node.until(lambda: node.sandboxes[0].endpoints[0].names == ("new",))
    assert node.attacher.get(old.key) is None


async def test_bad_request_costs_no_lease(node: Node) -> None:
    for fields in ({"address": "x"}, {"interface": "lo"}, {"namespace": Namespace("/proc/self/ns/net")}):
        with pytest.raises(InvalidArgument):
            await node.attach(**fields)
    assert not node.requests


async def test_attach_waits_a_bounded_time_for_managers_and_retries(node: Node) -> None:
    node.is_online = False
    patient = asyncio.create_task(node.attach("patient"))
    with pytest.raises(Unavailable, match="no connection to a manager"):
        await node.attach(timeout_s=0.01)
    node.is_online, node.lost_replies = True, 1
    node.wake.set()
    assert [(await patient).id] == list(node.requests.values())


async def test_port_conflict_changes_nothing(node: Node) -> None:
    await node.attach(ports=(WEB,))
    files = set(node.folder.iterdir())
    with pytest.raises(Unavailable, match="port 22 is in use"):
        await node.attach("other", ports=(TAKEN_PORT,))
    await node.until(lambda: len(node.granted) == 1)
    assert [each.host_ports for each in node.sandboxes] == [(WEB,)]
    assert set(node.folder.iterdir()) == files


async def test_only_a_full_run_directory_refuses_and_detach_still_works(node: Node) -> None:
    (node.root / "leases.json.new").mkdir()
    lease = await node.attach()
    (file,) = node.folder.glob("*.lease")
    file.with_suffix(".lease.new").symlink_to("/dev/full")
    await node.attacher.detach(lease.key)
    with pytest.raises(ResourceExhausted, match="No space left"):
        await node.attach()
    await node.until(lambda: not node.granted)


async def test_containers_that_stopped_without_the_worker_are_detached(node: Node) -> None:
    deleted, _, _ = [await node.attach(name) for name in ("deleted", "vanished", "running")]
    await node.stop()
    mounts.unmount(node.namespace("vanished"))
    (node.root / "detached").mkdir()
    (node.root / "detached/1.json").write_text(json.dumps(deleted.key))
    (node.folder / "damaged.lease").write_text("{")
    node.start()
    await node.until(node.plugged)
    assert node.plugged() == ["10.0.0.4/24"]


async def test_records_without_a_note_are_read(node: Node) -> None:
    running, stopped = await node.attach(ports=(WEB,)), await node.attach("stopped", address="10.0.0.99")
    await node.attacher.detach(stopped.key)
    before = node.sandboxes
    await node.stop()
    for file in node.folder.glob("*.lease"):
        record = json.loads(file.read_text())
        assert record.keys() == STORED_FIELDS
        file.write_text(json.dumps(record | {"note": ""}))
    node.start()
    await node.until(lambda: node.sandboxes is not before)
    assert node.sandboxes == before
    found = [node.attacher.get(each.key) for each in (running, stopped)]
    assert [(each.state, each.is_fixed) for each in found] == [
        (State.CONNECTED, False),
        (State.RETAINED, True),
    ]
