"""Attachments on the managers, stored as tasks before cluster version 0.3 and as endpoints from then on."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    FailedPrecondition,
    InUse,
    InvalidArgument,
    ResourceExhausted,
    SwarmnetError,
    SwarmScoped,
)
from swarmnet.core.ids import NO_SERVICE, id_of_request, service_mark
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.orchestrator.task_table import all_tasks, find_task, put_task
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Transaction
from swarmnet.manager.dispatcher import attachments
from swarmnet.manager.dispatcher.attachments import Attachments
from swarmnet.manager.loops.loop import Loop
from swarmnet.manager.orchestrator import allocator, orchestrator, reaper, scheduler
from swarmnet.manager.store import Store

_PLANS = (
    (orchestrator.KINDS, trusting_orchestrator().plan),
    (allocator.KINDS, allocator.Allocator().plan),
    (scheduler.KINDS, scheduler.Scheduler().plan),
    (reaper.KINDS, reaper.Reaper().plan),
)


class Scene:
    """Two workers, one of them paused; the network `open` is attachable, `net` is not."""

    def __init__(self) -> None:
        self.store = Store(new_state(), lambda: local.NOW)
        self.store.attach(local.LocalRaft(self.store))
        open_ = local.network("open", "10.0.2.0/24", 2)
        open_.attachable = True
        paused = local.node("w2", 2, availability=types.AVAILABILITY_PAUSE)
        local.fill(self.store.state, local.node("w1", 1), paused, local.network("net"), open_)
        self.refused: list[str] = []
        self.attachments = Attachments(self.store, self._note)
        self.loops = [
            asyncio.create_task(Loop(plan.__module__, self.store, kinds, plan).run())
            for kinds, plan in _PLANS
        ]

    def _note(self, error: SwarmnetError, network: types.Network) -> None:
        self.refused.append(network.name)

    async def attach(self, network: str = "open", node: str = "node-w1", **spec: Any) -> types.Task | None:
        request = dispatcher.AttachTaskRequest(
            network=network,
            image="host",
            command=["date"],
            request_id=node,
            spec=types.ServiceSpec(**spec) if spec else None,
        )
        answer = await self.attachments.attach(node, request)
        return find_task(self.store.state, answer.task_id)

    async def gone(self) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            with self.store.subscribe(types.NetworkEndpoint) as changes:
                while self.store.state.all(types.NetworkEndpoint):
                    await changes.next()


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    made = Scene()
    yield made
    for loop in made.loops:
        loop.cancel()
        with suppress(asyncio.CancelledError):
            await loop


async def test_attachment_is_a_signed_task_of_the_requesting_node(scene: Scene) -> None:
    task = await scene.attach()
    assert task is not None
    assert (task.node_id, task.state, task.service_id) == ("node-w1", types.TASK_STATE_ASSIGNED, "")
    (place,) = task.attachments
    assert (place.network_id, place.address, bool(place.signature)) == ("net-open", "10.0.2.2/24", True)
    assert list(scene.store.state.get_index(EndpointIndex).nodes_on("net-open")) == ["node-w1"]
    assert [kind for kind in (types.Task, types.NetworkEndpoint) if scene.store.state.ids(kind)] == [
        types.NetworkEndpoint
    ]


async def test_attachment_takes_command_options_but_no_service_options(scene: Scene) -> None:
    mount = types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/cache")
    task = await scene.attach(user="10001", mounts=[mount], env=["A=1"])
    assert task is not None
    assert (task.spec.user, list(task.spec.mounts), list(task.spec.env)) == ("10001", [mount], ["A=1"])
    refused = (
        ("secrets", {"secrets": [types.FileReference(name="key")]}),
        ("networks", {"networks": ["net"]}),
        ("no_such", {"cap_add": ["no_such"]}),
        ("invalid mount target", {"mounts": [types.Mount(type=types.MOUNT_TYPE_TMPFS, target="cache")]}),
    )
    for message, spec in refused:
        with pytest.raises(InvalidArgument, match=message):
            await scene.attach(node="node-w2", **spec)
    assert len(all_tasks(scene.store.state)) == 1


async def test_retry_creates_no_second_attachment(scene: Scene) -> None:
    first, second = await scene.attach(), await scene.attach()
    assert first is not None
    assert second is not None
    assert first.meta.id == second.meta.id


async def test_ended_attachment_is_removed_and_its_node_loses_the_key(scene: Scene) -> None:
    task = await scene.attach()
    assert task is not None

    def end(transaction: Transaction) -> None:
        changed = transaction.edit(task)
        changed.state = types.TASK_STATE_COMPLETE
        put_task(transaction, changed)

    await scene.store.transact(end)
    await scene.gone()
    assert list(scene.store.state.get_index(EndpointIndex).nodes_on("net-open")) == []


async def test_orphaned_attachment_entitles_its_node_to_no_later_key(scene: Scene) -> None:
    task = await scene.attach()
    assert task is not None
    assert entitled(scene.store.state, "net-open") == {"node-w1"}
    transaction = Transaction(scene.store.state)
    orphaned = transaction.edit(task)
    orphaned.state = types.TASK_STATE_ORPHANED
    put_task(transaction, orphaned)
    command = transaction.command(scene.store.now())
    assert command is not None
    state = scene.store.state
    state.apply(state.index + 1, command.SerializeToString())  # synchronous, so before the reaper runs
    restored = new_state()
    restored.restore(state.freeze()())
    for each in (state, restored):
        assert find_task(each, task.meta.id) is not None
        assert not entitled(each, "net-open")


async def test_network_that_is_not_attachable_refuses_and_reports_it(scene: Scene) -> None:
    with pytest.raises(SwarmScoped, match="can only be used by a swarm service"):
        await scene.attach("net")
    assert scene.refused == ["net"]
    assert not all_tasks(scene.store.state)


async def test_unsuitable_node_gets_the_reason_and_nothing_is_stored(scene: Scene) -> None:
    with pytest.raises(
        FailedPrecondition, match=r"cannot run the command or container: no suitable node \(1 node"
    ):
        await scene.attach(node="node-w2")
    await scene.gone()


async def test_node_cannot_detach_another_nodes_attachment(scene: Scene) -> None:
    task = await scene.attach()
    assert task is not None
    await scene.attachments.detach("node-w2", task.meta.id)
    kept = find_task(scene.store.state, task.meta.id)
    assert kept is not None
    assert kept.desired_state == types.TASK_STATE_RUNNING


async def attach_many(scene: Scene, node_id: str, count: int, **fields: Any) -> list[str]:
    """Ask for that many attachments concurrently; return the ids of those that were granted."""
    request = dispatcher.AttachTaskRequest(
        **{"network": "open", "image": "host", "command": ["date"]} | fields
    )
    asked = (scene.attachments.attach(node_id, request) for _ in range(count))
    answers = await asyncio.gather(*asked, return_exceptions=True)
    assert all(isinstance(each, dispatcher.AttachTaskResponse | ResourceExhausted) for each in answers)
    return [each.task_id for each in answers if isinstance(each, dispatcher.AttachTaskResponse)]


async def test_one_worker_gets_at_most_half_of_a_networks_free_addresses(scene: Scene) -> None:
    small = local.network("small", "10.0.3.0/28", 3)  # 13 addresses
    small.attachable = True
    local.put(scene.store.state, small, local.node("w3", 3))
    assert len(await attach_many(scene, "node-w1", 20, network="small")) == 7
    assert len(await attach_many(scene, "node-w3", 20, network="small")) == 3
    assert len(await attach_many(scene, "node-w1", 1)) == 1


async def test_a_workers_attachments_are_limited_in_number_and_size(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attachments, "MAX_ATTACHMENTS", 5)
    monkeypatch.setattr(attachments, "MAX_ATTACHMENT_BYTES", 25_000)
    assert len(await attach_many(scene, "node-w1", 4, command=["echo", "x" * 10_000])) == 2
    assert len(await attach_many(scene, "node-w1", 9)) == 3
    with pytest.raises(InvalidArgument, match="request id is longer"):
        await scene.attachments.attach("node-w1", dispatcher.AttachTaskRequest(request_id="x" * 129))


async def test_a_request_id_repeats_only_the_same_attachment(scene: Scene) -> None:
    first = await scene.attach()
    assert await scene.attach() == first
    with pytest.raises(InvalidArgument, match="already used"):
        await scene.attach(env=["A=1"])
    assert len(all_tasks(scene.store.state)) == 1


async def test_a_worker_neither_gets_nor_uses_up_the_request_id_of_another_caller(scene: Scene) -> None:
    first = await scene.attach()
    assert not scene.store.state.applied("node-w1")
    local.put(scene.store.state, local.node("w3", 3))
    same = dispatcher.AttachTaskRequest(network="open", image="host", command=["date"], request_id="node-w1")
    assert (await scene.attachments.attach("node-w3", same)).task_id != first.meta.id


async def test_a_worker_gets_no_signed_endpoint_that_counts_for_a_service(scene: Scene) -> None:
    """The service has the id that a worker's search for a request id would aim at."""
    victim = local.service("victim", 0, ["net-open"])
    victim.meta.id = "v" * 16 + service_mark(id_of_request("node-w1", b""))
    local.put(scene.store.state, victim)
    task = await scene.attach()
    assert task is not None
    assert (service_mark(task.meta.id), bool(task.attachments[0].signature)) == (NO_SERVICE, True)


@pytest.mark.parametrize("imitates", [False, True])
async def test_attachment_stored_as_a_task_is_placed_and_signed_unless_it_imitates_a_service(scene, imitates):
    state, victim = scene.store.state, local.service("victim", 0)
    victim.meta.id = "v" * 16 + "imitation"
    old = types.Task(
        meta={"id": "w" * 16 + ("imitation" if imitates else "unrelated")},
        node_id="node-w1",
        spec={"image": "host", "networks": ["net-open"]},
        state=types.TASK_STATE_NEW,
        desired_state=types.TASK_STATE_RUNNING,
    )
    local.put(state, victim, old)
    local.settle(state, *(plan for _, plan in _PLANS))
    (interface,) = state.get(types.Task, old.meta.id).attachments
    assert (interface.address, bool(interface.signature)) == ("10.0.2.2/24", not imitates)
    (new_id,) = await attach_many(scene, "node-w1", 1)
    assert find_task(state, new_id).attachments[0].address == "10.0.2.3/24"


async def test_api_shows_the_attachment_as_a_task_that_keeps_its_network_in_use(scene: Scene) -> None:
    api, begin = make_api(scene.store, FakeManagers()), scene.store.state.index
    task = await scene.attach()
    assert task is not None
    assert list((await api.ListTasks(control.ListTasksRequest(), NO_CONTEXT)).tasks) == [task]
    assert await api.GetTask(control.GetRequest(ref=task.meta.id[:8]), NO_CONTEXT) == task
    with pytest.raises(InUse, match=f"in use by task {task.meta.id}") as refusal:
        await api.RemoveNetwork(control.GetRequest(ref="open"), None)
    host = scene.store.state.get(types.Node, task.node_id).hostname
    assert f"Task {task.spec.name!r} is attached on node {host or task.node_id}." in refusal.value.hint
    request = control.WatchRequest(after=begin, kinds=[control.OBJECT_KIND_TASK])
    async with aclosing(api.Watch(request, AsyncMock())) as watch:
        created = await anext(watch)
    assert (created.action, created.task.meta.id) == (control.WatchEvent.CREATED, task.meta.id)


async def test_attachment_is_restored_from_a_snapshot(scene: Scene) -> None:
    task, restored = await scene.attach(env=["A=1"]), new_state()
    restored.restore(scene.store.state.freeze()())
    assert (all_tasks(restored), entitled(restored, "net-open")) == ([task], {"node-w1"})


async def edit_node(scene: Scene, **fields: Any) -> None:
    def decide(transaction: Transaction) -> None:
        changed = transaction.edit(transaction.get(types.Node, "node-w1"))
        changed.MergeFrom(types.Node(**fields))
        transaction.put(changed)

    await scene.store.transact(decide)


async def test_draining_a_node_stops_its_attachment_and_losing_it_removes_it(scene: Scene) -> None:
    state, task = scene.store.state, await scene.attach()
    with scene.store.subscribe(types.NetworkEndpoint) as changes:
        await edit_node(scene, availability=types.AVAILABILITY_DRAIN)
        async with asyncio.timeout(TIMEOUT_S):
            while find_task(state, task.meta.id).desired_state != types.TASK_STATE_REMOVE:
                await changes.next()
    assert entitled(state, "net-open") == {"node-w1"}  # until it has really stopped
    await edit_node(scene, state=types.NODE_STATE_DOWN)
    await scene.gone()
    assert state.get(types.KeyScope, "net-open").deferred_for == [1]


async def test_digest_comes_from_the_worker(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("swarmnet.host.registry.jobs.run")  # the leader may contact no registry
    request = dispatcher.AttachTaskRequest(network="open", image="registry.test/app")
    with pytest.raises(FailedPrecondition, match="not on 1 node"):
        await scene.attachments.attach("node-w1", request)
    request.image_digest = "sha256:short"
    with pytest.raises(InvalidArgument, match="invalid image digest"):
        await scene.attachments.attach("node-w1", request)
    request.image_digest = f"sha256:{'1' * 64}"
    task = find_task(scene.store.state, (await scene.attachments.attach("node-w1", request)).task_id)
    assert task is not None
    assert task.spec.image_digest == request.image_digest
