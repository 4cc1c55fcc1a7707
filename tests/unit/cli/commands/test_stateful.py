"""Stateful services, unreachable tasks and data that stayed behind, as clients of a real API see them."""

import asyncio
import json

import pytest
from tests.tools.stack_state import connect
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm, named
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import make_host
from tests.unit.local_raft import edit, node, put, remove, service, set_version

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.convergence import Convergence
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import InUse
from swarmnet.core.migrations.messages import message_crc
from swarmnet.manager.metrics import read_swarm

CREATE = ("service", "create", "-d", "--name=db", "--mount=source=data,target=/data")
MOUNTS = [{"source": "data-{{.Task.Slot}}", "target": "/data"}]
RUNNING, SHUTDOWN = types.TASK_STATE_RUNNING, types.TASK_STATE_SHUTDOWN
SILENT = {"unreachable": True, "message": "its node has been silent for longer than a column is wide"}


@pytest.fixture
def swarm():
    """A swarm in which w2 is down."""
    made = make_swarm()
    set_version(made.state, CURRENT)
    return made


@pytest.fixture
def host(swarm, tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.fake = host.manager()
        connect(host.fake, swarm)
        host.fake.answers["GetRaftStatus"] = [
            control.RaftStatus(leader_id="node-m1", members=[{"node_id": "node-m1"}])
        ]
        host.fake.answers["ListNodes"] = [
            lambda _: control.ListNodesResponse(
                nodes=[{"node": each} for each in swarm.state.all(types.Node)]
            )
        ]
        yield host


@pytest.fixture
def api(swarm):
    async def ask(node_ids, question):
        peers = [{"peer_node_id": "node-w2"}, {"peer_node_id": "node-w3"}]
        parts = {
            "reach": {"reaches": peers},
            "probes": {"peers": peers},
            "volumes": {"volumes": [{"name": "data-1"}]},
        }
        return {each: dispatcher.Answer(**parts) for each in node_ids}

    return make_api(swarm, FakeManagers(), ask)


def add_task(swarm, on, **fields):
    spec = stored(swarm)
    fields = {"slot": min(spec.replicas, 1), "state": RUNNING, "desired_state": RUNNING, **fields}
    task = types.Task(
        meta={"id": f"task-{on}"},
        service_id="svc-db",
        node_id=on and f"node-{on}",
        spec=spec,
        spec_version=1,
        **fields,
    )
    put(swarm.state, task)


def add_global(swarm, **w2):
    put(swarm.state, node("w3", 3), service("db", 0, ["net-front"], mode=types.SERVICE_MODE_GLOBAL))
    add_task(swarm, "w1")
    add_task(swarm, "w2", **w2)
    add_task(swarm, "w3")


def add_drained(swarm):
    put(swarm.state, service("db", stateful=True, mounts=MOUNTS))
    edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n, "availability", types.AVAILABILITY_DRAIN))
    add_task(swarm, "w1", state=SHUTDOWN, desired_state=SHUTDOWN)
    reason = {"reason": types.TASK_REASON_VOLUME, "message_crc": message_crc("waits")}
    add_task(swarm, "", state=types.TASK_STATE_PENDING, message="waits", **reason)


def stored(swarm):
    (found,) = swarm.state.named(types.Service, "db")
    return found.spec


def status(host):
    rows = map(json.loads, host.swarmnet("status", "--format", "json").out.splitlines())
    return {row["Name"]: row for row in rows}


async def load_progress(api):
    progress = Convergence("svc-db")
    view, tasks = progress.requests()
    progress.take(await api.GetService(view, NO_CONTEXT), (await api.ListTasks(tasks, NO_CONTEXT)).tasks)
    return progress


def test_option_lasts_until_it_is_turned_off(host, swarm):
    host.swarmnet(*CREATE, "--stateful", "host", "true")
    assert host.swarmnet("service", "update", "-d", "--env-add=A=1", "db").err == ""
    assert "Stateful" in host.swarmnet("service", "inspect", "--pretty", "db").out
    assert "no longer stateful" in host.swarmnet("service", "update", "-d", "--stateful=false", "db").err
    assert not stored(swarm).stateful


async def test_option_survives_an_edit_through_dockers_api(host, swarm):
    await asyncio.to_thread(host.swarmnet, *CREATE, "--stateful", "host", "true")
    async with serving(swarm) as docker:
        found = (await docker.get("/services/db")).body
        found["Spec"]["Labels"]["a"] = "b"
        await docker.post("/services/db/update", found["Spec"], version=str(found["Version"]["Index"]))
    assert (stored(swarm).stateful, stored(swarm).labels) == (True, {"a": "b"})


@pytest.mark.parametrize("what", ["update", "rollback"])
def test_start_first_is_refused(host, what):
    result = host.swarmnet(*CREATE, "--stateful", f"--{what}-order=start-first", "host", "true")
    assert f"cannot have the {what} order start-first" in result.err


def test_unreachable_task_is_shown_with_the_node_that_it_waits_for(host, swarm):
    put(swarm.state, service("db", stateful=True, mounts=MOUNTS))
    add_task(swarm, "w2", **SILENT)
    tasks, found = host.swarmnet("service", "ps", "db"), status(host)
    assert "Unreachable" in tasks.out
    assert SILENT["message"] in tasks.err
    assert "db 0/1" in found["services"]["Message"]
    assert found["stateful"]["Message"] == "db.1 (volume data-1) waits for node w2"
    assert "node rm --force node-w2" in found["stateful"]["Fix"]
    assert "node rm" not in found["workers"]["Fix"]


def test_status_advises_to_end_the_drain_of_an_awaited_node(host, swarm):
    add_drained(swarm)
    assert "--availability active node-w1" in status(host)["stateful"]["Fix"]


async def test_volume_of_a_waiting_slot_cannot_be_removed(api, swarm):
    add_drained(swarm)
    with pytest.raises(InUse, match=r"db\.1"):
        await api.RemoveVolume(control.VolumeRequest(ref="data-1", node="w1"), NO_CONTEXT)


def test_data_left_behind_is_a_hint_until_its_node_is_removed(host, swarm):
    put(swarm.state, service("db", mounts=MOUNTS))
    add_task(swarm, "w1", left_behind={"node_id": "node-w2", "names": ["data-1"]})
    found = status(host)["volumes"]
    assert found["State"] == "ok"
    assert "data-1 stayed behind on node w2" in found["Message"]
    assert "volume choose --node node-w2 data-1 db.1" in host.swarmnet("service", "ps", "db").err
    host.swarmnet("service", "update", "-d", "--constraint-add=node.hostname==w1", "db")
    assert "change the service's constraints" in status(host)["volumes"]["Fix"]
    remove(swarm.state, types.Node, "node-w2")
    assert "volumes" not in status(host)


async def test_slot_with_an_unreachable_task_is_served_by_its_stand_in(api, swarm):
    put(swarm.state, service("db"))
    add_task(swarm, "w2", **SILENT)
    assert not (await load_progress(api)).done()
    add_task(swarm, "w1", stand_in=types.STAND_IN_EXTRA)
    assert (await load_progress(api)).done()
    assert (await named("GetTask", "db.1")(api)).node_id == "node-w1"


async def test_global_service_converges_when_a_node_falls_silent(api, swarm):
    add_global(swarm, state=types.TASK_STATE_ASSIGNED)
    progress = await load_progress(api)
    assert not progress.done()
    edit(swarm.state, types.Task, "task-w2", lambda task: setattr(task, "unreachable", True))
    progress.apply_event(control.WatchEvent(index=1, task=swarm.state.get(types.Task, "task-w2")))
    assert progress.done()
    assert (await load_progress(api)).done()


async def test_counts_omit_unreachable_tasks(api, swarm):
    add_global(swarm, **SILENT)
    view = await named("GetService", "db")(api)
    assert (view.running, view.desired) == (2, 2)
    assert (await read_swarm(swarm.state, lambda _: (), 0)).tasks == {("running",): 2, ("unreachable",): 1}
    assert len((await api.GetTaskUsage(control.GetTaskUsageRequest(), NO_CONTEXT)).tasks) == 2


async def test_network_tests_skip_a_node_that_is_down(api, swarm):
    add_global(swarm, **SILENT)
    reach = await api.TestConnectivity(control.TestConnectivityRequest(), NO_CONTEXT)
    probes = await api.VerifyEncryption(control.VerifyEncryptionRequest(network="front"), NO_CONTEXT)
    for answer in (reach, probes):
        assert [each.hostname for each in answer.nodes] == ["w1", "w3"]
        assert "w2" not in str(answer)


async def test_docker_clients_neither_wait_for_nor_route_to_an_unreachable_task(swarm):
    add_global(swarm, **SILENT)
    async with serving(swarm) as docker:
        for filters in ('{"_up-to-date":["true"]}', '{"desired-state":["running"]}'):
            tasks = (await docker.get("/tasks", filters=filters)).body
            assert {each["NodeID"] for each in tasks} == {"node-w1", "node-w3"}
        found = (await docker.get("/tasks/task-w2")).body["Status"]
    assert (found["State"], found["Unreachable"]) == ("running", True)


def test_network_removal_names_the_down_node_that_blocks_it(host, swarm):
    put(swarm.state, service("db", 0, ["net-plain"], mode=types.SERVICE_MODE_GLOBAL))
    add_task(swarm, "w2", **SILENT)
    host.swarmnet("service", "update", "-d", "--network-rm=plain", "db")
    edit(swarm.state, types.Service, "svc-db", lambda found: found.ClearField("update_status"))
    assert "its node w2 is down" in host.swarmnet("network", "rm", "plain").err


async def test_scale_down_waits_for_an_unreachable_stateful_task(api, swarm):
    put(swarm.state, service("db", 0, stateful=True))
    add_task(swarm, "w2", slot=1, desired_state=types.TASK_STATE_REMOVE, **SILENT)
    assert not (await load_progress(api)).done()
    assert [each.node_id for each in (await named("GetService", "db")(api)).waiting] == ["node-w2"]


@pytest.mark.parametrize(("is_quorum", "state"), [(True, "warning"), (False, "ok")])
def test_status_says_why_an_evicted_task_still_runs(host, swarm, is_quorum, state):
    put(swarm.state, service("db", stateful=True))
    add_task(
        swarm, "w1", eviction=types.EVICTION_REQUIRED, eviction_wait="why", eviction_wait_is_quorum=is_quorum
    )
    found = status(host)["drains"]
    assert (found["State"], found["Message"]) == (state, "db.1 still runs on node w1, because why")
    assert ("--update-parallelism N db" in found["Fix"]) == is_quorum
    assert "drain --force node-w1" in found["Fix"]
    edit(swarm.state, types.Task, "task-w1", lambda task: setattr(task, "desired_state", SHUTDOWN))
    assert "drains" not in status(host)


def test_advice_for_a_postponed_update_fits_its_cause(host, swarm):
    put(swarm.state, service("db", stateful=True))
    add_task(swarm, "w1")
    edit(swarm.state, types.Service, "svc-db", lambda found: setattr(found.update_status, "postponed", "why"))
    assert status(host)["updates"]["Fix"].startswith("Bring back the replicas")
    restart = types.DEPARTURE_RESTART
    edit(swarm.state, types.Node, "node-w1", lambda found: setattr(found.capabilities, "departure", restart))
    assert status(host)["updates"]["Fix"].startswith("Wait for the restarting workers")
    sick = types.CONDITION_KIND_CANNOT_RUN_TASKS
    edit(swarm.state, types.Node, "node-w1", lambda found: found.capabilities.conditions.add(kind=sick))
    assert status(host)["updates"]["Fix"].startswith("Repair the host")


def test_status_tolerates_a_service_that_is_removed_meanwhile(host):
    gone = service("db", 0, stateful=True)
    host.fake.answers["ListServices"] = [control.ListServicesResponse(services=[{"service": gone}])]
    assert "services" in status(host)
