"""A worker that is down has `host_runs` while its host answers, if it may run a single writer."""

import asyncio
import math

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.manager.dispatcher.test_departures import RESTART, SHUTDOWN, W2, announce
from tests.unit.manager.dispatcher.test_dispatcher_liveness import DOWN, READY, swarm
from tests.unit.manager.dispatcher.test_isolated_leader import OWN, FakeUplink

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_8, V0_9
from swarmnet.core.identity.node_status import set_node_message
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.manager.dispatcher import running_hosts
from swarmnet.manager.dispatcher.liveness import Liveness
from swarmnet.manager.dispatcher.registration import register
from swarmnet.manager.dispatcher.uplink import Link

DATA = {"type": types.MOUNT_TYPE_BIND, "source": "/srv", "target": "/srv"}
ADDRESS = "192.0.2.2:7946"
NEVER = math.inf


def writer(mount=DATA, **spec):
    """Return a service, and its task on w2."""
    service = local.service("db", mounts=[mount], **spec)
    task = types.Task(meta={"id": "t"}, service_id=service.meta.id, slot=1, node_id=W2, spec=service.spec)
    task.state = task.desired_state = types.TASK_STATE_RUNNING
    return service, task


def with_writer(**spec):
    state = swarm(2)
    local.set_version(state, V0_9)
    local.put(state, *writer(**spec))
    return state


def edit(state, node_id=W2, /, **fields):
    local.edit(state, types.Node, node_id, lambda node: node.MergeFrom(types.Node(**fields)))


def history(state, answers, *, was_heard=True, link=lambda _: Link.WORKS, changes=None):
    """Plan when that is due, and probe each second. w2 is silent from 0, and its host `answers(now)`.

    Return the time of each commit that left w2 down with another value of `host_runs`, and that value.
    """
    uplink = FakeUplink(link, recovered=False)
    liveness, due, found = Liveness(uplink), 0.0, []
    if was_heard:
        liveness.record_contact(W2, 0)
    for now in range(200):
        uplink.now = now
        liveness.record_contact(OWN, now)
        (changes or {}).get(now, lambda: None)()
        while due <= now:
            before = state.index
            due = local.commit(state, lambda transaction, now=now: liveness.plan(transaction, now))
            node = state.get(types.Node, W2)
            if node.state == DOWN and not (found and found[-1][1] == node.host_runs):
                found.append((now, node.host_runs))
            if state.index != before:
                due = now
        if W2 in liveness.hosts.targets and answers(now):
            liveness.hosts.record_answer(W2, now)
    return found


def until(end):
    return lambda now: now <= end


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        pytest.param(until(0), [(15, False)], id="power cut"),
        pytest.param(until(NEVER), [(15, True)], id="stopped worker"),
        pytest.param(until(9), [(15, True), (24, False)], id="power cut before the timeout"),
        pytest.param(until(50), [(15, True), (65, False)], id="power cut after the timeout"),
        pytest.param(lambda now: now % 14 == 0, [(15, True)], id="lost probes"),
        pytest.param(lambda now: now >= 15, [(15, False)], id="first answer after the timeout"),
        pytest.param(lambda now: not 30 < now < 60, [(15, True), (45, False)], id="answers again"),
    ],
)
def test_flag_follows_the_answers_and_never_delays_the_timeout(answers, expected):
    assert history(with_writer(), answers) == expected


@pytest.mark.parametrize(("last_answer", "runs"), [(NEVER, True), (10, False)])
@pytest.mark.parametrize(
    ("fields", "was_heard", "down_at"),
    [({"capabilities": {"departure": RESTART}}, True, 120), ({}, False, 30)],
    ids=["restart", "new leader"],
)
def test_only_a_recent_answer_counts_after_a_longer_timeout(fields, was_heard, down_at, last_answer, runs):
    state = with_writer()
    edit(state, **fields)
    assert history(state, until(last_answer), was_heard=was_heard) == [(down_at, runs)]


@pytest.mark.parametrize(
    ("stored", "answers", "expected"),
    [
        (True, until(NEVER), [(0, True)]),
        (True, until(2), [(0, True), (17, False)]),
        (True, until(-1), [(0, True), (30, False)]),
        (False, until(NEVER), [(0, False)]),
    ],
)
def test_new_leader_continues_from_the_stored_flag(stored, answers, expected):
    state = with_writer()
    edit(state, state=DOWN, host_runs=stored)
    assert history(state, answers, was_heard=False) == expected


def test_flag_outlasts_the_loss_of_the_leaders_own_link():
    def link(now):
        return Link.DOWN if 30 < now < 100 else Link.UNKNOWN

    assert history(with_writer(), until(30), link=link) == [(15, True), (pytest.approx(129, abs=1), False)]


def probed(state, now=8):
    liveness = Liveness(FakeUplink(lambda _: Link.WORKS, recovered=False))
    liveness.record_contact(W2, 0)
    local.settle(state, liveness.plan, now=now)
    return liveness.hosts.targets


@pytest.mark.parametrize(
    ("spec", "is_probed"),
    [
        ({}, True),
        ({"replicas": 0}, True),
        ({"replicas": 2}, False),
        ({"mode": types.SERVICE_MODE_GLOBAL}, False),
        ({"mode": types.SERVICE_MODE_REPLICATED_JOB}, False),
        ({"mount": DATA | {"read_only": True}}, False),
        ({"mount": {"type": types.MOUNT_TYPE_VOLUME, "target": "/anonymous"}}, False),
    ],
)
def test_only_the_host_of_a_single_writer_is_probed(spec, is_probed):
    assert probed(with_writer(**spec)) == ({W2: ADDRESS} if is_probed else {})


def test_worker_that_keeps_to_its_heartbeat_is_not_probed():
    assert not probed(with_writer(), now=7)


def test_no_host_is_probed_before_the_cluster_version_rises():
    state = with_writer()
    local.set_version(state, V0_8)
    assert not probed(state)


@pytest.mark.parametrize(
    ("other", "is_probed"),
    [({}, False), ({"state": DOWN}, True), ({"role": types.ROLE_MANAGER}, True)],
    ids=["live worker", "down worker", "manager on the same host"],
)
def test_address_that_another_live_worker_has_is_not_probed(other, is_probed):
    state = with_writer()
    local.put(state, local.node("new", 3, address="192.0.2.2:7947", **other))
    assert bool(probed(state)) is is_probed


def test_host_that_announced_its_shutdown_is_not_flagged():
    state = with_writer()
    announce(state, SHUTDOWN, W2)
    assert history(state, until(NEVER)) == [(15, False)]


@pytest.mark.parametrize(
    "change",
    [
        lambda state: local.report(state, "t", types.TASK_STATE_ORPHANED),
        lambda state: local.edit(state, types.Service, "svc-db", lambda s: setattr(s.spec, "replicas", 2)),
        lambda state: local.edit(
            state, types.Service, "svc-db", lambda s: setattr(s.spec, "stateful", False)
        ),
        lambda state: edit(state, OWN, address=ADDRESS),
        lambda state: local.edit(
            state, types.Node, W2, lambda n: set_node_message(n, "", types.ABSENCE_LEFT)
        ),
    ],
    ids=["task ended", "scaled up", "opted out", "address taken", "node left"],
)
def test_flag_is_cleared_once_an_answer_does_not_matter(change):
    state = with_writer()
    found = history(state, until(NEVER), changes={40: lambda: change(state)})
    assert found == [(15, True), (pytest.approx(41, abs=1), False)]


def test_flag_stays_for_the_task_of_a_removed_service():
    """The service may be created again, as by `stack rm` and `stack deploy`."""
    state = with_writer()
    found = history(state, until(NEVER), changes={40: lambda: local.remove(state, types.Service, "svc-db")})
    assert found == [(15, True)]


def test_registration_clears_the_flag():
    state = swarm(2)
    edit(state, state=DOWN, host_runs=True)
    local.commit(state, lambda transaction: register(transaction, W2, dispatcher.Hello(hostname="w2")))
    node = state.get(types.Node, W2)
    assert (node.state, node.host_runs) == (READY, False)


async def test_workers_probe_the_hosts_that_do_not_answer_the_leader(monkeypatch):
    hosts, asked = running_hosts.RunningHosts(finding_s=0), asyncio.Queue()

    async def answering_hosts(*_):
        return {"open"}

    async def ask(node_ids, question):
        asked.put_nowait(list(question.hosts.addresses))
        if node_ids == ["frozen"]:
            await asyncio.Event().wait()
        return {"ready": dispatcher.Answer(hosts={"addresses": ["firewalled"]})}

    monkeypatch.setattr(running_hosts, "answering_hosts", answering_hosts)
    probes = running_hosts.HostProbes(hosts, lambda: ["frozen", "ready"], ask, lambda: 7)
    running = asyncio.create_task(probes.run())
    hosts.targets, hosts.round_s = {each: each for each in ("open", "firewalled", "dead")}, 0.01
    probes.wake()
    async with asyncio.timeout(TIMEOUT_S):
        for _ in range(4):  # two rounds
            assert await asked.get() == ["dead", "firewalled"]
    await cancel_and_wait(running)
    assert [hosts.runs_until(each) for each in hosts.targets] == [7, 7, -math.inf]
