"""Tests of the dashboard's view, server and reader."""

import asyncio
import http.client
import json
import threading
from collections.abc import AsyncGenerator, Iterator
from dataclasses import replace
from itertools import combinations
from typing import Any, cast

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.tunnel_totals import sums_of
from tests.unit import sample_swarm
from tests.unit.dashboard_swarm import EPOCH, crash, snapshot, with_exit, with_flows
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
from swarmnet.core.errors import FailedPrecondition, Unavailable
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
def test_uniform_mesh_of_300_nodes_is_one_entry_per_network() -> None:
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
    """Return the snapshot's encryption state as the managers return it for a `summed` request."""
    answer = control.GetEncryptionResponse()
    answer.CopyFrom(of.encryption)
    for node in answer.nodes:
        for network in node.networks:
            network.sums.CopyFrom(sums_of(network.tunnels))
            network.ClearField("tunnels")
    return answer


def test_tunnel_details_are_needed_only_for_incomplete_networks() -> None:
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


def test_incomplete_network_without_details_is_broken() -> None:
    swarm = snapshot(4)
    network = kernel(swarm, "w1").networks[0].network_id
    sums = with_details(in_sums(swarm), control.GetEncryptionResponse(), [network])
    first = next(
        each for each in shown(replace(swarm, encryption=sums))["meshes"] if each["network"] == network
    )
    assert first["state"] == "broken"


def test_tunnels_are_broken_without_policies_and_unknown_without_a_response() -> None:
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


@pytest.mark.parametrize(("cut_off", "state"), [(False, "warning"), (True, "problem")])
def test_down_holder_is_remarked_although_no_rotation_waits(cut_off, state):
    swarm = snapshot(3)
    swarm.swarm.keys[1].encrypts_traffic = True
    swarm.swarm.keys[1].down.add(hostname="w2", cut_off=cut_off)
    assert [each["state"] for each in shown(swarm)["remarks"] if "w2 is down" in each["message"]] == [state]


def test_rotation_shows_its_phase_pending_nodes_and_deadline() -> None:
    swarm = snapshot(3)
    key = swarm.swarm.keys[1]
    key.scope.phase, key.scope.reason = types.ROTATION_PHASE_PREPARE, "requested"
    key.scope.epochs.add(number=EPOCH + 1, role=types.EPOCH_ROLE_NEXT, created_at=stamp(NOW_S - 70))
    key.waiting_for.extend(["w3-id", "w2-id"])
    swarm.swarm.cluster.rotation_deadline.FromSeconds(120)
    dashboard = shown(swarm)
    first = dashboard["rotations"][0]
    assert (first["name"], first["phase"], first["epoch"], first["coming"]) == ("backend", "prepare", 7, 8)
    assert (first["waiting_for"], first["fenced_at"]) == (["w2", "w3"], NOW_S - 70 + 120)
    assert {each["phase"] for each in dashboard["rotations"][1:]} == {"stable"}
    assert dashboard["meshes"][0]["state"] == "changing"
    assert any("waiting for w2, w3" in each["message"] for each in dashboard["remarks"])
    key.scope.phase_started_at.CopyFrom(stamp(NOW_S - 1))
    assert {each["state"] for each in shown(swarm)["remarks"]} == {"ok"}


def test_unencrypted_network_has_no_rotation() -> None:
    swarm = snapshot(3)
    assert "metrics" in [each.name for each in swarm.swarm.keys]
    assert [each["name"] for each in shown(swarm)["rotations"]] == ["gossip", "backend", "payments"]


def test_graph_at_its_limit_keeps_denied_flows_and_warns() -> None:
    outside = " ".join(f"api>host{i}.example:443" for i in range(200))
    (graph,) = shown(with_flows(snapshot(3), f"{outside} web>api:443,80,81,82 web!db:5432"))["graphs"]
    denied, allowed, egress, *_ = graph["edges"]
    assert (denied["verdict"], denied["egress"], egress["egress"]) == ("denied", False, True)
    assert (allowed["first_ports"], allowed["port_count"]) == (["80/tcp", "81/tcp", "82/tcp"], 4)
    assert len(graph["warnings"]) == 1


@pytest.mark.parametrize(
    ("allowed", "later_s", "expected"), [("80,81", 1, True), ("80", 1, False), ("80,81", -1, False)]
)
def test_denied_flow_is_allowed_since_only_if_all_its_ports_are(allowed, later_s, expected) -> None:
    swarm = with_flows(snapshot(3), f"web!api:80,81 web>api:{allowed}")
    for flow in swarm.flows["net1"].flows[2:]:
        flow.last_seen.seconds += later_s
    denied, other = shown(swarm)["graphs"][0]["edges"]
    assert (denied["last_seen"], denied["allowed_since"], other["allowed_since"]) == (
        NOW_S - 300,
        expected,
        False,
    )


def test_gossip_problem_names_both_workers() -> None:
    swarm = snapshot(3)
    swarm.health.nodes[0].members[1].state = "dead"
    assert "no gossip contact: w1 to w2" in [each["message"] for each in shown(swarm)["remarks"]]


def test_lost_worker_and_unreachable_manager_are_down_with_a_reason() -> None:
    swarm = snapshot(3)
    lost = swarm.swarm.nodes[4].node
    lost.state, lost.message = types.NODE_STATE_DOWN, "heartbeat failure"
    swarm.swarm.raft.members[2].reachable = False
    nodes = {each["name"]: (each["state"], each["why"]) for each in shown(swarm)["nodes"]}
    assert (nodes["w2"], nodes["w1"]) == (("down", "heartbeat failure"), ("ready", ""))
    assert nodes["m3"] == ("down", "unreachable from the other managers")


def test_view_omits_environment_and_arguments() -> None:
    swarm = snapshot(3)
    assert any("hunter2" in str(each.spec) for each in swarm.tasks)
    assert "hunter2" not in json.dumps(shown(swarm))


# --- services


def service(of: Snapshot, name: str) -> Service:
    """Return a service's entry. The task list is copied, because the view caches by identity."""
    services = shown(replace(of, tasks=list(of.tasks)))["services"]
    return next(each for each in services if each["name"] == name)


def test_service_entry_matches_service_ls() -> None:
    web = service(snapshot(6), "web")
    assert (web["replicas"], web["mode"], web["image"]) == ("6/6", "replicated", "nginx:1.27")
    assert (web["ports"], web["state"], web["problems"]) == (["8080→80"], "ok", [])


def test_port_without_a_listener_is_a_hint() -> None:
    """As in `swarmnet status`, the service stays healthy, because it may listen later."""
    swarm = snapshot(6)
    swarm.swarm.services[0].hints.append("nothing listens on 80/tcp,\x1b which it publishes")
    web = service(swarm, "web")
    assert (web["state"], web["hints"]) == ("ok", ["nothing listens on 80/tcp,\\x1b which it publishes"])


def test_crash_looping_service_is_listed_first_with_errors_and_restarts() -> None:
    swarm = snapshot(6)
    crash(swarm, "web", 5, "exit status 3\u202e")
    services = shown(swarm)["services"]
    assert [each["name"] for each in services] == ["web", "api", "cache", "jobs"]
    web = services[0]
    assert (web["state"], web["replicas"]) == ("broken", "5/6")
    assert [each["message"] for each in web["problems"]] == ["exit status 3\\u202e"] * 3
    assert (web["problems"][0]["node"], NOW_S - web["problems"][0]["at"]) == ("w1", 3)
    assert (sum(web["restarts"]), web["restarts"][-1]) == (5, 0)
    assert sum(web["restarts"][-5:]) == 5


def test_recovered_service_is_a_warning_for_a_while() -> None:
    swarm = snapshot(6)
    crash(swarm, "web", 1, "exit status 3")
    swarm.swarm.services[0].running += 1
    swarm.tasks[0].state, swarm.tasks[0].message = types.TASK_STATE_RUNNING, ""
    assert service(swarm, "web")["state"] == "warning"
    swarm.tasks[-1].state_at.CopyFrom(stamp(NOW_S - 3600))
    assert service(swarm, "web")["state"] == "ok"


@pytest.mark.parametrize(
    ("condition", "state", "crash"),
    [
        (types.RESTART_CONDITION_ANY, "broken", "the command ended with 0"),
        (types.RESTART_CONDITION_NONE, "ok", ""),
    ],
)
def test_exit_status_0_is_a_problem_only_in_a_server(condition: Any, state: str, crash: str) -> None:
    swarm = with_exit(snapshot(3), condition)
    jobs = service(swarm, "jobs")
    assert (jobs["state"], jobs["crash"], jobs["completed"]) == (state, crash, not crash)
    assert [each["message"] for each in jobs["problems"]] == ["the command ended with 0"]
    assert {each["state"] for each in shown(swarm)["remarks"]} == {"ok", "problem" if crash else "ok"}


def test_pending_task_is_a_problem_only_after_the_grace_period() -> None:
    swarm = snapshot(6)
    task = swarm.tasks[0]
    task.state, task.message = types.TASK_STATE_PENDING, "no node has the image"
    task.state_at.CopyFrom(stamp(NOW_S - 2))
    swarm.swarm.services[0].running -= 1
    assert service(swarm, "web")["state"] == "changing"
    task.state_at.CopyFrom(stamp(NOW_S - 20))
    assert service(swarm, "web")["state"] == "broken"


def test_restarts_are_counted_once_and_outlive_task_history() -> None:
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


def test_host_usage_is_shown_for_the_worker_and_its_manager() -> None:
    swarm = snapshot(3)
    swarm.swarm.nodes[3].node.host_manager_id = "m1-id"
    hosts = shown(swarm)["hosts"]
    assert hosts["w1-id"] == {
        "cpu": 0.125, "memory": 3 << 30, "memory_total": 8 << 30, "disk": 34 << 30, "disk_total": 64 << 30,
    }  # fmt: skip
    assert hosts["m1-id"] == hosts["w1-id"]
    first = shown(replace(swarm, health_before=None))["hosts"]
    assert first["w1-id"]["cpu"] is None


def test_worker_without_usage_data_is_omitted() -> None:
    swarm = snapshot(3)
    swarm.health.nodes[0].ClearField("use")
    assert "w1-id" not in shown(swarm)["hosts"]


# --- error counters


def grown(history: History, name: str) -> list[int]:
    return next(each["grown"] for each in history.gauges()["gauges"] if each["name"] == name)


def test_counters_survive_sa_replacement_and_unresponsive_nodes() -> None:
    swarm, history = snapshot(3), History()
    swarm = replace(swarm, encryption=in_sums(swarm))
    sums = kernel(swarm, "w1").networks[0].sums
    sums.replayed = 5
    history.add(1, read(swarm, 0))
    sums.replayed = 7
    history.add(2, read(swarm, 0))
    sums.replayed = 0  # another SA, with the next key
    history.add(3, read(swarm, 4))
    kernel(swarm, "w1").error = "gone for a moment"
    history.add(4, read(swarm, 4))
    kernel(swarm, "w1").error = ""
    history.add(5, read(swarm, 4))
    assert grown(history, "Replayed, dropped") == [0, 2, 0, 0, 0]
    assert grown(history, "Calls refused") == [0, 0, 4, 0, 0]


# --- access control


@pytest.fixture
def server() -> Iterator[Server]:
    stream = Stream(lambda _: None)
    stream.show(shown(snapshot(3)))
    with Server(0, SecretBytes(TOKEN.encode()), stream, TAILS.get) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def get(server: Server, path: str, **headers: str) -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=TIMEOUT_S)
    connection.request("GET", path, headers=headers)
    return connection.getresponse()


def test_stream_requires_the_token(server: Server) -> None:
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


def test_task_log_requires_the_token(server: Server) -> None:
    with get(server, "/log?task=web1") as refused:
        assert (refused.status, b"listening" in refused.read()) == (403, False)
    known = {"Authorization": f"Bearer {TOKEN}"}
    with get(server, "/log?task=web1", **known) as answer:
        assert json.loads(answer.read()) == TAILS["web1"]
    for path in ("/log?task=web2", "/log"):
        with get(server, path, **known) as answer:
            assert answer.status == 404


@pytest.mark.parametrize("path", ["/", "/stream", "/log"])
def test_foreign_host_header_is_rejected(server: Server, path: str) -> None:
    with get(server, path, Host="evil.example:80", Authorization=f"Bearer {TOKEN}") as answer:
        assert answer.status == 421


def test_page_has_a_strict_csp_and_only_its_files_are_served(server: Server) -> None:
    with get(server, "/", Host="localhost:8377") as page:
        assert page.status == 200
        assert "default-src 'none'; script-src 'self'" in str(page.getheader("Content-Security-Policy"))
        assert page.getheader("Cache-Control") == "no-store"
    for path in ("/../server.py", "/%2e%2e/server.py", "//etc/passwd", "/page"):
        with get(server, path) as answer:
            assert answer.status == 404


def test_missing_libraries_are_explained(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr("swarmnet.cli.dashboard.server.LIBRARIES", tmp_path / "libraries")
    with pytest.raises(FailedPrecondition, match="libraries are missing") as raised:
        Server(0, SecretBytes(TOKEN.encode()), Stream(lambda _: None), TAILS.get)
    assert "make product" in raised.value.hint


# --- the reader


class FakeClient(Client):
    """A client that serves the sample swarm, or fails while `lost` is set."""

    def __init__(self) -> None:
        super().__init__(["nobody:1"])
        self.answers = {name: scripted[0] for name, scripted in sample_swarm.answers().items()}
        self.changes: asyncio.Queue[control.WatchEvent] = asyncio.Queue()
        self.lost = False
        self.called: set[str] = set()
        self.written: list[types.LogLine] = []
        self.last_request = control.ServiceLogsRequest()

    async def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        if self.lost:
            raise Unavailable("nobody answers", hint="Start one.")
        self.called.add(rpc.name)
        return cast("A", self.answers[rpc.name])

    async def stream(self, rpc: Any, request: Any) -> AsyncGenerator[Any]:
        assert rpc.name == "ServiceLogs"
        self.last_request = request
        yield control.ServiceLogsPiece(lines=self.written, warnings=["w2 does not answer"])

    async def watch(self, *kinds: int, after: int = 0) -> AsyncGenerator[control.WatchEvent]:
        yield control.WatchEvent()
        while True:
            yield await self.changes.get()


async def test_reader_follows_changes_and_reports_connection_loss() -> None:
    client = FakeClient()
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


@pytest.mark.parametrize("fault", ["hangs", "no leader", "lists fail"])
async def test_snapshot_expires_unless_a_leader_confirms_it(fault: str, monkeypatch) -> None:
    monkeypatch.setattr("swarmnet.cli.dashboard.reader._RAFT_S", 0.01)
    client, now = FakeClient(), [NOW_S]
    views: asyncio.Queue[View] = asyncio.Queue()
    reader, answer = Reader(client, views.put_nowait, lambda: now[0]), client.invoke

    async def invoke(rpc: Any, request: Any, timeout_s: float | None = None) -> Any:
        if fault == "hangs":
            await asyncio.Event().wait()
        if fault == "lists fail" and rpc.name == "ListNodes":
            raise Unavailable("nobody answers", hint="Start one.")
        return await answer(rpc, request)

    running = asyncio.create_task(reader.run())
    reader.watched(True)
    async with asyncio.timeout(TIMEOUT_S):
        while (first := await views.get())["freshness"]["expires_at"] < NOW_S:
            pass
        assert first["nodes"]
        monkeypatch.setattr(client, "invoke", invoke)
        if fault == "no leader":
            client.answers["GetRaftStatus"] = control.RaftStatus()
        client.changes.put_nowait(control.WatchEvent(node=types.Node()))
        while fault == "lists fail" and (await views.get())["remarks"][0]["subject"] != "dashboard":
            pass
        now[0] += 60
        views = asyncio.Queue()
        monkeypatch.setattr(reader, "_show", views.put_nowait)
        reader.watched(True)  # a new page
        later = [await views.get() for _ in range(1 if fault == "hangs" else 5)]
    running.cancel()
    await asyncio.wait([running])
    assert later[-1]["freshness"]["current_at"] == NOW_S
    assert later[-1]["freshness"]["expires_at"] < now[0]


@pytest.mark.slow
async def test_reader_fetches_egress_flows_of_a_network_without_a_policy() -> None:
    client, swarm = FakeClient(), snapshot(1).swarm
    swarm.services[0].service.spec.egress_policy = "learn"
    client.answers["ListNetworks"] = control.ListNetworksResponse(networks=swarm.networks)
    client.answers["ListServices"] = control.ListServicesResponse(services=swarm.services)
    client.answers["ListFlows"] = control.ListFlowsResponse()
    views: asyncio.Queue[View] = asyncio.Queue()
    reader = Reader(client, views.put_nowait, lambda: NOW_S)
    running = asyncio.create_task(reader.run())
    reader.watched(True)
    async with asyncio.timeout(TIMEOUT_S):
        while not (graphs := (await views.get())["graphs"]):
            pass
    running.cancel()
    await asyncio.wait([running])
    assert [(each["name"], each["mode"]) for each in graphs] == [("backend", "off")]


def may_read(rpc: str) -> bool:
    """Report whether a client with a read-only certificate may call the rpc."""
    method = control.DESCRIPTOR.services_by_name["Control"].methods_by_name[rpc]
    return method.GetOptions().Extensions[options_pb2.roles].reader


async def test_task_log_lines_are_joined_truncated_and_escaped() -> None:
    client = FakeClient()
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


async def test_log_is_fetched_only_for_a_known_task() -> None:
    client = FakeClient()
    views: asyncio.Queue[Any] = asyncio.Queue()
    reader = Reader(client, views.put_nowait, lambda: NOW_S)
    running = asyncio.create_task(reader.run())
    reader.watched(True)
    async with asyncio.timeout(TIMEOUT_S):
        while not (await views.get())["services"]:
            pass
    assert await reader.tail("t1new") is not None
    assert client.last_request.ref == "t1new" + "0" * 20
    for ref in ("web", "t1", ""):
        assert await reader.tail(ref) is None
    running.cancel()
    await asyncio.wait([running])
