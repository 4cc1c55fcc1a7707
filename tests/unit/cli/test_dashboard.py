"""What the dashboard tells a browser, of swarms of any size; and whom it tells anything at all."""

from __future__ import annotations

import asyncio
import http.client
import json
import threading
from collections.abc import AsyncGenerator, Iterator
from dataclasses import replace
from itertools import combinations
from typing import Any, cast

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit import sample_swarm
from tests.unit.dashboard_swarm import EPOCH, crash, snapshot
from tests.unit.sample_swarm import NOW_S

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import options_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard.gauges import Gauges, History, read
from swarmnet.cli.dashboard.reader import Reader
from swarmnet.cli.dashboard.restarts import Restarts
from swarmnet.cli.dashboard.server import Server
from swarmnet.cli.dashboard.services import Service
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.cli.dashboard.stream import Stream
from swarmnet.cli.dashboard.tail import Tail, tail
from swarmnet.cli.dashboard.tunnels import incomplete_networks, with_details
from swarmnet.cli.dashboard.view import View, view
from swarmnet.client.client import Client
from swarmnet.client.control import A, Q, Rpc
from swarmnet.core.errors import Unavailable
from swarmnet.core.network.tunnel_totals import sums_of
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import stamp

NONE: Gauges = {"at": [], "gauges": []}
TOKEN = "token-of-the-test"
TAILS: dict[str, Tail] = {"web1": {"lines": ["listening"], "why": ""}}


def shown(of: Snapshot) -> View:
    restarts = Restarts()
    restarts.add(of.tasks)
    return view(of, NONE, restarts, NOW_S)


def kernel(of: Snapshot, node: str) -> encryption.NodeEncryption:
    assert of.encryption is not None
    return next(each for each in of.encryption.nodes if each.node_id == f"{node}-id")


# --- the view


@pytest.mark.slow
def test_of_300_nodes_whose_tunnels_are_all_alike_each_network_takes_one_line() -> None:
    dashboard = shown(snapshot(300))
    assert {each["state"] for each in dashboard["remarks"]} == {"ok"}
    assert [each["name"] for each in dashboard["nodes"]][:6] == ["m1", "m2", "m3", "w1", "w2", "w3"]
    backend, payments, metrics = dashboard["meshes"]
    assert (len(backend["nodes"]), backend["epoch"], backend["state"]) == (300, EPOCH, "ok")
    assert (len(payments["nodes"]), metrics["state"], metrics["epoch"]) == (60, "clear", 0)
    assert [each["others"] for each in dashboard["meshes"]] == [[], [], []]
    assert dashboard["gossip"] == {"workers": 300, "alive": 300, "others": []}


def test_only_the_tunnel_that_an_end_cannot_decrypt_is_broken() -> None:
    swarm = snapshot(30)
    network = kernel(swarm, "w5").networks[0]
    next(each for each in network.tunnels if each.peer_node_id == "w9-id").ClearField("inbound")
    mesh = shown(swarm)["meshes"][0]
    assert [(mesh["nodes"][i], mesh["nodes"][j], *rest) for i, j, *rest in mesh["others"]] == [
        ("w5-id", "w9-id", EPOCH, "broken")
    ]


def in_sums(of: Snapshot) -> control.GetEncryptionResponse:
    """As managers tell it when they are asked for sums."""
    answer = control.GetEncryptionResponse()
    answer.CopyFrom(of.encryption)
    for node in answer.nodes:
        for network in node.networks:
            network.sums.CopyFrom(sums_of(network.tunnels))
            network.ClearField("tunnels")
    return answer


def test_tunnels_are_looked_at_one_by_one_only_where_sums_do_not_add_up() -> None:
    swarm = snapshot(30)
    sums = in_sums(swarm)
    assert incomplete_networks(swarm.swarm.keys, sums) == []
    assert shown(replace(swarm, encryption=sums))["meshes"] == shown(swarm)["meshes"]
    backend = kernel(swarm, "w5").networks[0]
    next(each for each in backend.tunnels if each.peer_node_id == "w9-id").ClearField("inbound")
    sums = in_sums(swarm)
    assert incomplete_networks(swarm.swarm.keys, sums) == [backend.network_id]
    whole = with_details(sums, swarm.encryption, [backend.network_id])
    assert shown(replace(swarm, encryption=whole))["meshes"] == shown(swarm)["meshes"]


def test_sums_that_do_not_add_up_prove_nothing_when_a_node_tells_no_more() -> None:
    swarm = snapshot(4)
    network = kernel(swarm, "w1").networks[0].network_id
    sums = with_details(in_sums(swarm), control.GetEncryptionResponse(), [network])
    first = next(
        each for each in shown(replace(swarm, encryption=sums))["meshes"] if each["network"] == network
    )
    assert first["state"] == "broken"


def test_tunnels_of_a_node_without_guards_are_broken_and_of_a_silent_one_unknown() -> None:
    swarm = snapshot(4)
    kernel(swarm, "w1").networks[0].guarded = False
    kernel(swarm, "w4").error = "it has no session with the managers"
    del kernel(swarm, "w4").networks[:]
    mesh = shown(swarm)["meshes"][0]
    states = dict.fromkeys(combinations(range(4), 2), mesh["state"])
    states |= {(i, j): state for i, j, _, state in mesh["others"]}
    assert states == {
        (0, 1): "broken",
        (0, 2): "broken",
        (0, 3): "unknown",
        (1, 2): "ok",
        (1, 3): "unknown",
        (2, 3): "unknown",
    }


def test_a_rotation_has_its_step_its_stragglers_by_name_and_until_when_they_are_waited_for() -> None:
    swarm = snapshot(3)
    key = swarm.swarm.keys[1]
    key.scope.phase, key.scope.reason = types.ROTATION_PHASE_PREPARE, "requested"
    key.scope.epochs.add(number=EPOCH + 1, role=types.EPOCH_ROLE_NEXT)
    key.waiting_for.extend(["w3-id", "w2-id"])
    swarm.swarm.cluster.rotation_deadline.FromSeconds(120)
    dashboard = shown(swarm)
    first = dashboard["rotations"][0]
    assert (first["name"], first["phase"], first["epoch"], first["coming"]) == ("backend", "prepare", 7, 8)
    assert (first["waiting_for"], first["fenced_at"]) == (["w2", "w3"], NOW_S - 60 + 120)
    assert {each["phase"] for each in dashboard["rotations"][1:]} == {"stable"}
    assert dashboard["meshes"][0]["state"] == "changing"
    assert any("waiting for w2, w3" in each["message"] for each in dashboard["remarks"])
    key.scope.phase_started_at.CopyFrom(stamp(NOW_S - 1))
    assert {each["state"] for each in shown(swarm)["remarks"]} == {"ok"}


def test_a_lost_node_is_down_with_the_reason_and_so_is_a_manager_that_raft_does_not_reach() -> None:
    swarm = snapshot(3)
    lost = swarm.swarm.nodes[4].node
    lost.state, lost.message = types.NODE_STATE_DOWN, "heartbeat failure"
    swarm.swarm.raft.members[2].reachable = False
    nodes = {each["name"]: (each["state"], each["why"]) for each in shown(swarm)["nodes"]}
    assert (nodes["w2"], nodes["w1"]) == (("down", "heartbeat failure"), ("ready", ""))
    assert nodes["m3"] == ("down", "the other managers do not reach it")


def test_environments_and_arguments_of_tasks_are_not_in_it() -> None:
    swarm = snapshot(3)
    assert any("hunter2" in str(each.spec) for each in swarm.tasks)
    assert "hunter2" not in json.dumps(shown(swarm))


# --- services


def service(of: Snapshot, name: str) -> Service:
    """Parts of a snapshot are known again, so tasks that were changed here are others."""
    services = shown(replace(of, tasks=list(of.tasks)))["services"]
    return next(each for each in services if each["name"] == name)


def test_a_service_is_told_as_lists_have_it_without_digests_of_what_is_inside() -> None:
    web = service(snapshot(6), "web")
    assert (web["replicas"], web["mode"], web["image"]) == ("6/6", "replicated", "nginx:1.27")
    assert (web["ports"], web["state"], web["troubles"]) == (["8080→80"], "ok", [])


def test_a_service_whose_published_port_nobody_listens_on_says_so() -> None:
    """It is well all the same, as for `swarmnet status`: it may listen later."""
    swarm = snapshot(6)
    swarm.swarm.services[0].hints.append("nothing listens on 80/tcp,\x1b which it publishes")
    web = service(swarm, "web")
    assert (web["state"], web["hints"]) == ("ok", ["nothing listens on 80/tcp,\\x1b which it publishes"])


def test_a_service_that_fails_again_and_again_is_first_with_its_last_error_and_its_restarts() -> None:
    swarm = snapshot(6)
    crash(swarm, "web", 5, "exit status 3\u202e")
    services = shown(swarm)["services"]
    assert [each["name"] for each in services] == ["web", "api", "cache", "jobs"]
    web = services[0]
    assert (web["state"], web["replicas"]) == ("broken", "5/6")
    assert [each["message"] for each in web["troubles"]] == ["exit status 3\\u202e"] * 3
    assert (web["troubles"][0]["node"], NOW_S - web["troubles"][0]["at"]) == ("w1", 3)
    assert (sum(web["restarts"]), web["restarts"][-1]) == (5, 0)
    assert sum(web["restarts"][-5:]) == 5


def test_a_service_whose_tasks_all_run_again_is_warned_of_for_a_while_and_then_is_well() -> None:
    swarm = snapshot(6)
    crash(swarm, "web", 1, "exit status 3")
    swarm.swarm.services[0].running += 1
    swarm.tasks[0].state, swarm.tasks[0].message = types.TASK_STATE_RUNNING, ""
    assert service(swarm, "web")["state"] == "warning"
    swarm.tasks[-1].state_at.CopyFrom(stamp(NOW_S - 3600))
    assert service(swarm, "web")["state"] == "ok"


def test_tasks_that_are_on_their_way_are_no_trouble_until_something_keeps_them() -> None:
    swarm = snapshot(6)
    task = swarm.tasks[0]
    task.state, task.message = types.TASK_STATE_PENDING, "no node has the image"
    task.state_at.CopyFrom(stamp(NOW_S - 2))
    swarm.swarm.services[0].running -= 1
    assert service(swarm, "web")["state"] == "changing"
    task.state_at.CopyFrom(stamp(NOW_S - 20))
    assert service(swarm, "web")["state"] == "broken"


def test_restarts_are_counted_once_and_those_that_managers_forgot_stay() -> None:
    ended = [
        types.Task(meta=sample_swarm.meta(f"t{i}"), service_id="web", state=state, state_at=stamp(NOW_S))
        for i, state in enumerate([types.TASK_STATE_FAILED, types.TASK_STATE_SHUTDOWN])
    ]
    restarts = Restarts()
    for tasks in (ended, ended, []):
        restarts.add(tasks)
    assert sum(restarts.counts(NOW_S + 60)["web"]) == 1
    assert restarts.counts(NOW_S + 3 * 3600) == {}


# --- hosts


def test_of_each_host_is_told_what_is_in_use_and_its_manager_has_the_same() -> None:
    swarm = snapshot(3)
    swarm.swarm.nodes[3].node.host_manager_id = "m1-id"
    hosts = shown(swarm)["hosts"]
    assert hosts["w1-id"] == {
        "cpu": 0.125, "memory": 3 << 30, "memory_total": 8 << 30, "disk": 34 << 30, "disk_total": 64 << 30,
    }  # fmt: skip
    assert hosts["m1-id"] == hosts["w1-id"]
    first = shown(replace(swarm, health_before=None))["hosts"]
    assert first["w1-id"]["cpu"] is None


def test_a_worker_of_an_earlier_release_tells_nothing_of_its_host() -> None:
    swarm = snapshot(3)
    swarm.health.nodes[0].ClearField("use")
    assert "w1-id" not in shown(swarm)["hosts"]


# --- what goes wrong, over time


def grown(history: History, name: str) -> list[int]:
    return next(each["grown"] for each in history.gauges()["gauges"] if each["name"] == name)


def test_gauges_count_what_came_since_the_last_reading_whatever_becomes_of_sas_and_nodes() -> None:
    swarm, history = snapshot(3), History()
    inbound = kernel(swarm, "w1").networks[0].tunnels[0].inbound
    inbound.replayed = 5
    history.add(1, read(swarm, 0))
    inbound.replayed = 7
    history.add(2, read(swarm, 0))
    inbound.replayed = 0  # another SA, with the next key
    history.add(3, read(swarm, 4))
    kernel(swarm, "w1").error = "gone for a moment"
    history.add(4, read(swarm, 4))
    kernel(swarm, "w1").error = ""
    history.add(5, read(swarm, 4))
    assert grown(history, "Replayed, dropped") == [0, 2, 0, 0, 0]
    assert grown(history, "Calls refused") == [0, 0, 4, 0, 0]


# --- who is told


@pytest.fixture
def server() -> Iterator[Server]:
    stream = Stream(lambda _: None)
    stream.show(shown(snapshot(3)))
    with Server(0, SecretBytes(TOKEN.encode()), stream, TAILS.get) as made:
        threading.Thread(target=made.serve_forever, args=(0.01,), daemon=True).start()
        yield made
        made.shutdown()


def get(server: Server, path: str, **headers: str) -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=TIMEOUT_S)
    connection.request("GET", path, headers=headers)
    return connection.getresponse()


def test_the_stream_is_for_who_has_the_token(server: Server) -> None:
    for headers in (
        {},
        {"Authorization": "Bearer "},
        {"Authorization": f"Bearer {TOKEN}2"},
        {"Cookie": TOKEN},
    ):
        with get(server, f"/stream?{TOKEN}", **headers) as refused:
            assert (refused.status, b"w1" in refused.read()) == (403, False)
    with get(server, "/stream", Authorization=f"Bearer {TOKEN}") as answer:
        assert answer.getheader("Content-Type") == "text/event-stream"
        assert [answer.readline()[:10], answer.readline()[:5]] == [b"event: now", b"data:"]
        assert [answer.readline(), answer.readline()] == [b"\n", b"event: remarks\n"]


def test_what_a_task_wrote_is_for_who_has_the_token_too(server: Server) -> None:
    with get(server, "/log?task=web1") as refused:
        assert (refused.status, b"listening" in refused.read()) == (403, False)
    known = {"Authorization": f"Bearer {TOKEN}"}
    with get(server, "/log?task=web1", **known) as answer:
        assert json.loads(answer.read()) == TAILS["web1"]
    for path in ("/log?task=web2", "/log"):
        with get(server, path, **known) as answer:
            assert answer.status == 404


@pytest.mark.parametrize("path", ["/", "/stream", "/log"])
def test_a_site_whose_name_was_pointed_at_this_machine_gets_nothing(server: Server, path: str) -> None:
    with get(server, path, Host="evil.example:80", Authorization=f"Bearer {TOKEN}") as answer:
        assert answer.status == 421


def test_the_page_runs_nothing_but_its_own_files_and_no_others_are_served(server: Server) -> None:
    with get(server, "/", Host="localhost:8377") as page:
        assert page.status == 200
        assert "default-src 'none'; script-src 'self'" in str(page.getheader("Content-Security-Policy"))
        assert page.getheader("Cache-Control") == "no-store"
    for path in ("/../server.py", "/%2e%2e/server.py", "//etc/passwd", "/page"):
        with get(server, path) as answer:
            assert answer.status == 404


# --- what is asked


class MadeUpClient(Client):
    """Answers as the sample swarm does, until it is lost."""

    def __init__(self) -> None:
        super().__init__(["nobody:1"])
        self.answers = {name: said[0] for name, said in sample_swarm.answers().items()}
        self.changes: asyncio.Queue[control.WatchEvent] = asyncio.Queue()
        self.lost = False
        self.called: set[str] = set()
        self.written: list[types.LogLine] = []
        self.asked = control.ServiceLogsRequest()

    async def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        if self.lost:
            raise Unavailable("nobody answers", hint="Start one.")
        self.called.add(rpc.name)
        return cast("A", self.answers[rpc.name])

    async def stream(self, rpc: Any, request: Any) -> AsyncGenerator[Any]:
        assert rpc.name == "ServiceLogs"
        self.asked = request
        yield control.ServiceLogsPiece(lines=self.written, warnings=["w2 does not answer"])

    async def watch(self, *kinds: int, after: int = 0) -> AsyncGenerator[control.WatchEvent]:
        yield control.WatchEvent()
        while True:
            yield await self.changes.get()


async def test_changes_are_shown_as_the_watch_tells_and_so_is_that_nobody_answers_any_more() -> None:
    client = MadeUpClient()
    views: asyncio.Queue[Any] = asyncio.Queue()
    reader = Reader(client, views.put_nowait, lambda: NOW_S)

    async def until(condition: Any) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while not condition(await views.get()):
                pass

    running = asyncio.create_task(reader.run())
    reader.watched(True)
    await until(lambda view: [node["name"] for node in view["nodes"]] == ["m1", "m2", "w1", "w2"])
    client.answers["ListNodes"] = control.ListNodesResponse(nodes=sample_swarm.NODES[:3])
    client.changes.put_nowait(control.WatchEvent(node=types.Node()))
    await until(lambda view: len(view["nodes"]) == 3)
    client.lost = True
    await until(lambda view: view["remarks"][0]["message"] == "nobody answers")
    client.lost = False
    await until(lambda view: view["remarks"][0]["message"] != "nobody answers")
    running.cancel()
    await asyncio.wait([running])
    assert client.called >= {"ListServices", "GetHealth", "GetEncryption"}
    assert [name for name in client.called | {"Watch", "ServiceLogs"} if not may_read(name)] == []


def may_read(rpc: str) -> bool:
    """Whether a client with a read-only certificate may call it."""
    method = control.DESCRIPTOR.services_by_name["Control"].methods_by_name[rpc]
    return method.GetOptions().Extensions[options_pb2.roles].reader


async def test_the_last_lines_of_a_task_are_whole_bounded_and_command_nothing() -> None:
    client = MadeUpClient()
    client.written = [
        types.LogLine(data=b"\x1b[31mred\x1b[0m <b>\r"),
        types.LogLine(data=b"begun, ", continued=True),
        types.LogLine(data=b"\x1b[2J", error=True),
        types.LogLine(data=b"ended"),
        types.LogLine(data=b"x" * 5000),
    ]
    log = await tail(client, "t1")
    assert log["lines"][:3] == ["red <b>", "\\x1b[2J", "begun, ended"]
    assert log["lines"][3] == "x" * 2000 + "…"
    assert log["why"] == "w2 does not answer"
    client.written *= 20
    assert len((await tail(client, "t1"))["lines"]) == 40


async def test_only_the_log_of_a_task_that_was_told_of_is_asked_for() -> None:
    client = MadeUpClient()
    views: asyncio.Queue[Any] = asyncio.Queue()
    reader = Reader(client, views.put_nowait, lambda: NOW_S)
    running = asyncio.create_task(reader.run())
    reader.watched(True)
    async with asyncio.timeout(TIMEOUT_S):
        while not (await views.get())["services"]:
            pass
    assert await reader.tail("t1new") is not None
    assert client.asked.ref == "t1new" + "0" * 20
    for ref in ("web", "t1", ""):
        assert await reader.tail(ref) is None
    running.cancel()
    await asyncio.wait([running])
