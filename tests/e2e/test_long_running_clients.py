"""Programs that run against the API through failovers, partitions, expiry and root rotations."""

import asyncio
import json
import math
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from grpc_health.v1 import health_pb2, health_pb2_grpc
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.client import Client, Identity
from swarmnet.client.managers import blocking_channel
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition, NoLeader, NotFound, Unavailable
from swarmnet.core.identity.certificates import expires_at, is_issued_by_first_root, parse_certificates
from swarmnet.host.node.identity import signing_request
from swarmnet.lab import running
from swarmnet.manager.ca.authority import Authority, subject_of

EXAMPLE = Path(__file__).parents[2] / "examples/keep_services.py"
MANAGERS = ("m1", "m2", "m3")
pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with running(managers=3, workers=1, logs=tmp_path_factory.mktemp("logs")) as lab:
        yield lab


@pytest.fixture
def lab(three):
    yield three
    three.heal()


def swarmnet(lab, line):
    done = lab.run("m1", ["swarmnet", *line.split()])
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def sockets(lab, *hosts):
    return [f"unix:{lab.run_dir(each)}/manager.sock" for each in hosts]


def leader_first(lab):
    with BlockingClient(sockets(lab, *MANAGERS), timeout_s=TIMEOUT_S) as swarm:
        views = swarm.ListNodes(control.ListNodesRequest()).nodes
    leader = next(each.node.hostname for each in views if each.manager_status == "Leader")
    return sorted(MANAGERS, key=lambda each: each != leader)


def spec(name, command="sleep 1d", **fields):
    return {"name": name, "image": "host", "command": command.split(), "replicas": 1, **fields}


def test_streams_and_health_follow_the_majority_and_a_lost_manager_is_an_event(lab):
    leader, *others = leader_first(lab)
    with (
        BlockingClient(sockets(lab, leader, *others), timeout_s=TIMEOUT_S) as swarm,
        BlockingClient(sockets(lab, leader), timeout_s=TIMEOUT_S) as alone,
        blocking_channel(*sockets(lab, leader), None) as channel,
    ):
        request = health_pb2.HealthCheckRequest(service="swarmnet.api.v1.Control")
        health = health_pb2_grpc.HealthStub(channel).Watch(request, timeout=TIMEOUT_S)
        events, views = (
            alone.Events(control.EventsRequest(follow=True)),
            swarm.follow(control.OBJECT_KIND_NODE),
        )

        def await_state(state):
            return any(e.hostname == leader and e.state == state for now in views for e in now.nodes.values())

        assert next(health).status == health_pb2.HealthCheckResponse.SERVING
        next(events), next(views)
        lab.partition([leader], others)
        with pytest.raises(NoLeader):
            list(events)
        assert next(health).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert await_state(types.NODE_STATE_DOWN)
        lab.heal()
        assert await_state(types.NODE_STATE_READY)
        assert next(health).status == health_pb2.HealthCheckResponse.SERVING


async def test_other_calls_leave_a_stream_open_and_closing_ends_it_with_an_error(lab):
    async with Client(sockets(lab, *MANAGERS), timeout_s=math.inf) as swarm:
        stream = swarm.Watch(control.WatchRequest(kinds=[control.OBJECT_KIND_CONFIG], bookmark=True))
        watch = swarm.watch(control.OBJECT_KIND_SECRET)
        await anext(stream), await anext(watch)
        with pytest.raises(NotFound):
            await anext(swarm.ServiceLogs(control.ServiceLogsRequest(ref="missing")))
        await swarm.CreateConfig(control.CreateConfigRequest(name="seen", data=b"x"))
        assert (await anext(stream)).config.name == "seen"
        waiting = asyncio.ensure_future(anext(watch))
    with pytest.raises(Unavailable, match="closed"):
        await waiting


def test_a_blocking_stream_outlasts_a_failover_of_calls(lab):
    with BlockingClient(sockets(lab, *MANAGERS), timeout_s=math.inf) as swarm:
        stream = swarm.Watch(control.WatchRequest(kinds=[control.OBJECT_KIND_CONFIG], bookmark=True))
        next(stream)
        swarm.leave()
        swarm.CreateConfig(control.CreateConfigRequest(name="also-seen", data=b"x"))
        assert next(stream).config.name == "also-seen"


@pytest.mark.parametrize("kind", [Client, BlockingClient])
async def test_waiting_for_a_service_reports_its_outcome(lab, kind):
    swarm, name = kind(sockets(lab, *MANAGERS), timeout_s=TIMEOUT_S), kind.__name__

    async def call(method, *arguments):
        return await method(*arguments) if kind is Client else await asyncio.to_thread(method, *arguments)

    async def update(**fields):
        request = control.UpdateServiceRequest(ref=name, spec=spec(name, **fields))
        return (await call(swarm.UpdateService, request)).service.service

    await call(swarm.CreateService, control.CreateServiceRequest(spec=spec(name)))
    await call(swarm.wait_for_service, name)
    assert (await call(swarm.GetService, control.GetRequest(ref=name))).running == 1
    with pytest.raises(DeadlineExceeded, match="0 of 1"):
        await call(swarm.wait_for_service, await update(constraints=["node.hostname==none"]), 2)
    with pytest.raises(FailedPrecondition, match="paused"):
        await call(swarm.wait_for_service, await update(command="/no/such/program"))
    await call(swarm.RemoveService, control.GetRequest(ref=name))
    await call(swarm.close)


def test_example_survives_faults_expiry_and_a_rotation(lab, tmp_path):
    assert len(EXAMPLE.read_text().splitlines()) <= 100
    own, absent, file = tmp_path / "own", tmp_path / "absent", tmp_path / "services.json"
    addresses = [f"{lab.host(each).address}:2377" for each in MANAGERS]

    def becomes(*specs):
        file.write_text(json.dumps(specs))

        def is_equal():
            with BlockingClient(sockets(lab, *reversed(hosts)), timeout_s=TIMEOUT_S) as swarm:
                listed = swarm.ListServices(control.ListRequest()).services
            found = {e.service.spec.name: e.service.spec.replicas for e in listed}
            return found == {each["name"]: each["replicas"] for each in specs}

        eventually(is_equal, f"the services are {specs}")

    # With a root of its own, the test can give the client a certificate that expires soon.
    root = Authority.create("test", datetime.now(UTC))
    (tmp_path / "root.pem").write_bytes(root.root_pem)
    (tmp_path / "root.key").write_bytes(root.key_pem.reveal())
    swarmnet(lab, f"swarm ca --rotate --ca-cert {tmp_path}/root.pem --ca-key {tmp_path}/root.key")
    swarmnet(lab, f"swarm credentials create --name controller {own}")
    swarmnet(lab, f"swarm credentials create --name absent {absent}")
    identity = Identity.in_folder(own)
    request = signing_request(load_pem_private_key(identity.key_pem.reveal(), None))
    short = root.issue(
        request, subject_of(parse_certificates(identity.certificate_pem)[0]), datetime.now(UTC), 40
    )
    (own / "cert.pem").write_bytes(short)
    file.write_text("[]")
    program = lab.popen("w1", [sys.executable, str(EXAMPLE), str(own), str(file), *addresses])
    try:
        hosts = leader_first(lab)
        becomes(spec("one"))
        lab.kill(hosts[0])
        becomes(spec("one", replicas=2), spec("two"))
        lab.start(hosts[0])
        hosts = leader_first(lab)
        lab.partition(hosts[:1], hosts[1:])
        becomes(spec("two"))
        lab.heal()
        eventually(lambda: datetime.now(UTC) > expires_at(short), "the first certificate has expired")
        assert (own / "cert.pem").read_bytes() != short

        said = swarmnet(lab, "swarm ca --rotate")
        assert "did not renew: absent\n" in said
        eventually(lambda: not Identity.in_folder(own).trusts_several_roots, "the old root is dropped")
        new_root = swarmnet(lab, "swarm ca").encode()
        assert is_issued_by_first_root(Identity.in_folder(own).certificate_pem, new_root)
        for host in MANAGERS:  # no connection from before remains
            lab.stop(host)
            lab.start(host)
        becomes(spec("three"))
        becomes()
        assert program.poll() is None
    finally:
        program.terminate()
        program.wait()

    # One program tries the absent client's files, which an operator then replaces.
    script = f"""
import sys
from pathlib import Path
from swarmnet.api.v1.control_pb2 import GetClusterRequest
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.managers import Identity
swarm = BlockingClient({addresses}, Identity.in_folder(Path({str(absent)!r})), timeout_s=10)
for _ in sys.stdin:
    try:
        print(swarm.GetCluster(GetClusterRequest()).managers, flush=True)
    except Exception as error:
        print(error.message, flush=True)
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with lab.popen("w1", [sys.executable, "-c", script], **pipes) as asking:
        asking.stdin.write("\n")
        assert "locked out" in asking.stdout.readline()
        shutil.copytree(own, absent, dirs_exist_ok=True)
        asking.stdin.write("\n")
        assert asking.stdout.readline() == "3\n"
