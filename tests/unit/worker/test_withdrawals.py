"""When a task may stop and a new one start. tests/sim/test_gossip_receipts.py has the protocol itself."""

import asyncio
from dataclasses import replace

import pytest
from tests.unit.worker.test_worker_agent import ENDPOINT, NET, PEER, TASK, Bench, assigned, task

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import OLDEST
from swarmnet.core.ids import service_mark
from swarmnet.core.network.gossip.receipts import Applied
from swarmnet.worker.network.nat.clients import Clients
from swarmnet.worker.network.restarting_peers import TRUST_S, RestartingPeers

MARK = service_mark(TASK)
SIBLING = replace(ENDPOINT, id="u" * 16 + MARK)
STOP = {"desired_state": types.TASK_STATE_SHUTDOWN}
STEP_S = 0.25


class Scene(Bench):
    """An agent whose passes run on a fake clock."""

    now = 1000.0
    is_dnsrr = is_mixed = False

    async def step(self, *tasks, edit=lambda _: None):
        assignment = assigned(*tasks)
        for network in assignment.networks:
            network.services.add(id="s" * 16 + MARK, name="web", addresses=["10.0.1.2"] * (not self.is_dnsrr))
        assignment.cluster_version = OLDEST if self.is_mixed else assignment.cluster_version
        edit(assignment)
        self.agent.assign(assignment)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "time", lambda: self.now)
            await self.agent.reconcile(self.now)
            while self.network.next_deadline(self.now) == self.now:
                await self.agent.reconcile(self.now)

    async def time_to_stop(self, *tasks, limit_s=8.0):
        began = self.now
        while self.now <= began + limit_s:
            await self.step(*tasks)
            if TASK in self.tasks.stopped:
                return self.now - began
            self.now += STEP_S
        return None

    def status(self):
        return self.agent._reported[0][TASK]

    def published(self):
        return next((e.serving, e.superseded) for e, _ in self.gossip.published[NET] if e.id == TASK)

    def backends(self):
        return set(self.kernel.desired[-1].networks[0].virtuals[0].targets)


@pytest.fixture
async def scene(tmp_path):
    made = Scene(tmp_path / "endpoints.json")
    made.gossip.remote, made.tasks.has_exited = (SIBLING,), lambda _: False
    yield made
    await made.network.close()


async def started(scene, *tasks):
    await scene.step(*tasks or [task(NET)])
    await scene.step(*tasks or [task(NET)])


@pytest.mark.parametrize(
    ("facts", "clients", "expected_s"),
    [
        ("", Clients.NONE, 0.25),
        ("", Clients.FORMER, 0.25),
        ("", Clients.CURRENT, 2),
        ("last", Clients.CURRENT, 0.25),
        ("dnsrr", Clients.NONE, 0.25),
        ("dnsrr", Clients.FORMER, 2),
        ("superseded", Clients.FORMER, 0.25),
        ("superseded", Clients.CURRENT, 5),
        ("superseded dnsrr", Clients.NONE, 5),
        ("superseded last", Clients.NONE, 5),
        ("mixed", Clients.NONE, 0.25),
        ("mixed", Clients.FORMER, 2),
        ("mixed last", Clients.FORMER, 0.25),
        ("mixed superseded", Clients.NONE, 5),
    ],
)
async def test_time_from_the_receipts_to_the_stop(scene, facts, clients, expected_s):
    scene.is_dnsrr, scene.is_mixed = "dnsrr" in facts, "mixed" in facts
    scene.gossip.remote = () if "last" in facts else (SIBLING,)
    scene.gossip.behind = (PEER,) * ("last" in facts or "mixed" in facts)  # neither asks
    scene.kernel.clients[TASK] = clients
    await started(scene)
    assert await scene.time_to_stop(task(NET, superseded="superseded" in facts, **STOP)) == expected_s


@pytest.mark.parametrize("superseded", [False, True])
async def test_task_is_a_last_resort_and_names_the_peer_until_its_receipt(scene, superseded):
    leaving = task(NET, superseded=superseded, **STOP)
    await started(scene)
    scene.gossip.behind = (PEER,)
    assert await scene.time_to_stop(leaving) is None
    assert (scene.published(), scene.status().awaited_nodes) == ((False, True), [PEER])
    assert scene.gossip.wanted == {NET: {(TASK, MARK)}}
    scene.gossip.behind = ()
    assert await scene.time_to_stop(leaving) == 0.25
    assert not scene.status().awaited_nodes


async def test_peer_that_is_down_is_excused(scene):
    await started(scene)
    scene.gossip.behind = (PEER,)
    await scene.step(
        task(NET, **STOP), edit=lambda each: each.networks[0].peers[0].kept.ids.append(SIBLING.id)
    )
    assert scene.gossip.wanted[NET]
    assert not scene.status().awaited_nodes


async def test_task_is_withdrawn_fully_when_its_siblings_leave_too(scene):
    await started(scene)
    scene.gossip.behind = (PEER,)
    await scene.step(task(NET, **STOP))
    scene.gossip.remote = (replace(SIBLING, serving=False, superseded=True),)
    assert await scene.time_to_stop(task(NET, **STOP)) == 0.25
    assert (scene.published(), scene.gossip.wanted) == ((False, False), {NET: set()})


async def test_removed_last_task_keeps_its_address_until_the_receipts(scene):
    removed, scene.gossip.remote = task(NET, desired_state=types.TASK_STATE_REMOVE), ()
    await started(scene)
    scene.gossip.behind, scene.kernel.clients[TASK] = (PEER,), Clients.CURRENT
    assert await scene.time_to_stop(removed) is None
    assert (scene.published(), scene.gossip.wanted) == ((False, False), {NET: {(TASK, "")}})
    scene.gossip.behind = ()
    assert await scene.time_to_stop(removed) == 0.25


async def test_superseded_task_awaits_receipts_once_its_replacement_is_known(scene):
    leaving, scene.gossip.remote = task(NET, superseded=True, **STOP), ()
    await started(scene)
    assert await scene.time_to_stop(leaving, limit_s=4) is None
    scene.gossip.remote, scene.gossip.behind = (SIBLING,), (PEER,)
    assert await scene.time_to_stop(leaving) is None


async def test_shutdown_waits_for_the_receipts(scene):
    await started(scene)
    scene.gossip.behind = (PEER,)
    async with asyncio.TaskGroup() as group:
        passes, withdrawal = group.create_task(scene.agent.run()), group.create_task(scene.agent.withdraw())
        for _ in range(3):
            scene.agent.wake()
            await scene.agent._next_pass.wait()
        assert not withdrawal.done()
        scene.gossip.behind = ()
        scene.agent.wake()
        await withdrawal
        passes.cancel()


async def test_task_that_leaves_a_host_in_shutdown_awaits_receipts_if_a_sibling_stays(scene):
    staying, scene.gossip.remote = task(NET, meta=types.Meta(id="v" * 16 + MARK)), ()
    staying.task.attachments[0].address = "10.0.1.9/24"
    await started(scene, task(NET), staying)
    scene.agent._withdrawn, scene.gossip.behind = True, (PEER,)
    assert await scene.time_to_stop(task(NET, **STOP), staying) is None
    assert (scene.published(), scene.gossip.wanted) == ((False, False), {NET: {(TASK, "")}})


@pytest.mark.parametrize(("new_id", "waits"), [("o" * 25, True), ("o" * 16 + MARK, False)])
async def test_another_service_takes_an_address_only_after_the_receipts(scene, new_id, waits):
    new = task(NET, meta=types.Meta(id=new_id))
    await started(scene)
    scene.gossip.behind = (PEER,)
    await scene.step()
    await scene.step(new)
    assert (new_id not in scene.tasks.specs) is waits
    scene.gossip.behind = ()
    await scene.step(new)
    assert new_id in scene.tasks.specs


async def test_first_task_waits_for_the_rows_of_its_peers(scene):
    scene.gossip.rows_awaited_until = scene.now + 10
    await scene.step(task(NET))
    assert (scene.tasks.specs, scene.network.next_deadline(scene.now)) == ({}, scene.now + 10)
    scene.now += 10
    await scene.step(task(NET))
    assert TASK in scene.tasks.specs


async def test_receipts_cover_only_what_the_kernel_has(scene):
    await started(scene)
    scene.gossip.remote_versions = {PEER: 5}
    await scene.step(task(NET))
    assert scene.gossip.offered == {NET: Applied({PEER: 5}, frozenset())}
    scene.gossip.remote = (replace(ENDPOINT, serving=False, superseded=True),)
    scene.gossip.remote_versions, scene.kernel.broken = {PEER: 6}, OSError("no netlink")
    await scene.step(task(NET))
    assert scene.gossip.offered[NET].versions == {PEER: 5}
    scene.kernel.broken = None
    await scene.step(task(NET))
    assert scene.gossip.offered == {NET: Applied({PEER: 6}, frozenset({service_mark(ENDPOINT.id)}))}


@pytest.mark.parametrize("is_dead", [True, False])
@pytest.mark.parametrize("is_announced", [True, False])
async def test_silent_peer_keeps_its_backend_only_during_an_announced_restart(scene, is_announced, is_dead):
    def announce(assignment):
        assignment.networks[0].peers[0].down = is_announced

    await started(scene)
    if is_dead:
        scene.gossip.remote = scene.gossip.alive = ()
    else:
        scene.gossip.unresponsive = lambda: frozenset({PEER})
    await scene.step(task(NET), edit=announce)
    assert (str(SIBLING.ip) in scene.backends()) is is_announced
    assert (scene.network.next_deadline(scene.now) == scene.now + TRUST_S) is is_announced
    scene.now += TRUST_S
    await scene.step(task(NET), edit=announce)
    assert scene.backends() == {"10.0.1.3"}


@pytest.mark.parametrize(
    ("steps", "is_trusted"),
    [
        ({0: "announced"}, True),
        ({0: "announced", 14: "announced silent"}, True),
        ({0: "announced", 15: "announced silent", 16: "announced silent"}, False),
        ({0: "announced", 5: "silent"}, True),
        ({0: "announced", 5: "", 6: "silent"}, False),
        ({0: "announced", 5: "down silent"}, False),
        ({0: "announced", 5: "", 10: "announced", 24: "announced silent"}, True),
    ],
)
def test_trust_in_a_restarting_peer(steps, is_trusted):
    peers = RestartingPeers()
    for now, facts in steps.items():
        sets = (frozenset([PEER] * (each in facts)) for each in ("announced", "down", "silent"))
        trusted = peers.update(*sets, now)
    assert (PEER in trusted) is is_trusted
