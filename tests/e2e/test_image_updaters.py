"""Credentials from `--update-images` against real managers."""

import json
import pkgutil
import shlex
import subprocess
from functools import partial
from importlib import import_module

import grpc
import pytest
from google.protobuf.descriptor_pb2 import MethodOptions
from tests.e2e.cli import run_cli
from tests.e2e.labs import SWARMNET, Swarm
from tests.e2e.manager_process import managers
from tests.support.registries import Storage, busybox, serving
from tests.support.timeouts import TIMEOUT_S
from tests.unit.image_layouts import packed

from swarmnet.api import v1
from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.commands.service.command import update
from swarmnet.cli.connection.channels import open_channel
from swarmnet.cli.connection.endpoint import credentials_in, parse_endpoints
from swarmnet.client.client import Client, Identity
from swarmnet.core.errors import InvalidArgument, PermissionDenied
from swarmnet.core.ids import STACK_LABEL
from swarmnet.lab import running

pytestmark = pytest.mark.timeout(900)

METHODS = [
    method
    for module in pkgutil.iter_modules(v1.__path__, f"{v1.__name__}.")
    if module.name.endswith("_pb2")
    for service in import_module(module.name).DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
WRITES = [each for each in METHODS if each.GetOptions().idempotency_level != MethodOptions.NO_SIDE_EFFECTS]
FOR_READERS = {"Pipeline", "IssueClientCertificate"}
"""A pipeline's calls are tried one by one, and a client may renew its certificate."""
CREATE = "swarm credentials create --name ci --update-images shop"


def as_root(manager, command):
    return run_cli(tuple(shlex.split(command)), run_dir=f"{manager.folder}/run", context="default")


def settings(address, folder):
    return dict(zip(("host", "cacert", "cert", "key"), (address, *credentials_in(str(folder))), strict=True))


def as_client(manager, folder, command):
    return run_cli(tuple(shlex.split(command)), **settings(manager.address, folder))


def ok(result):
    assert result.status == 0, result.err
    return result.out


def refusal(result):
    assert result.status != 0
    return result.err


@pytest.fixture
def app(tmp_path):
    """A repository with the tags 1 and 2."""
    storage = Storage(tmp_path, "app")
    for tag in "12":
        storage.tag(tag, storage.image(config={"Cmd": [tag]}))
    with serving(tmp_path) as address:
        yield f"{address}/app"


def create_service(manager, app):
    options = f"--name web -l {STACK_LABEL}=shop -e KEY=hunter2 --mount type=bind,source=/srv,target=/srv"
    ok(as_root(manager, f"service create -d {options} {app}:1"))


async def admitted_writes(manager, folder):
    """Call every RPC with side effects, directly and in a pipeline. Return those that reach a handler."""
    admitted = set()
    (endpoint,) = parse_endpoints(manager.address)
    with open_channel(endpoint, credentials_in(str(folder))) as channel:
        async with Client([manager.address], Identity.in_folder(folder), TIMEOUT_S) as client:
            for method in WRITES:
                service = method.containing_service
                call = channel.unary_stream(f"/{service.full_name}/{method.name}")(b"", timeout=TIMEOUT_S)
                try:
                    list(call)
                except grpc.RpcError:
                    assert call.code() is not grpc.StatusCode.UNAVAILABLE
                if call.code() not in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNIMPLEMENTED):
                    admitted.add(method.name)
                elif service.name == "Control" and not method.server_streaming:
                    with pytest.raises(
                        (PermissionDenied, InvalidArgument), match=r"may not call|not a unary"
                    ):
                        await getattr(client, method.name)(getattr(control, method.input_type.name)())
    assert "cannot create" in refusal(as_client(manager, folder, f"swarm credentials create {folder}/more"))
    for command in ("swarm join-token worker", "swarm unlock-key"):
        assert "may not call" in refusal(as_client(manager, folder, command))
    return admitted


async def test_credentials_update_an_image_and_write_nothing_else(tmp_path, app):
    folder = tmp_path / "ci"
    async with managers(tmp_path, 2) as (leader, follower):
        await leader.init()
        await follower.join((await leader.tokens()).manager, leader.bootstrap)
        create_service(leader, app)
        for options in ("''", "shop --read-only", "shop --update-images other"):
            refusal(as_root(leader, f"swarm credentials create --update-images {options} {folder}"))
        assert "web, which has bind mount /srv" in as_root(follower, f"{CREATE} {folder}").err
        ci = partial(as_client, follower, folder)
        for filters in ("", "-f access=update-images"):
            assert ok(ci("swarm credentials ls --format {{.Access}} " + filters)) == "update-images:shop\n"
        for manager in (leader, follower):
            assert await admitted_writes(manager, folder) == {*FOR_READERS, "UpdateServiceImage"}

        flags = [
            e for e in update.params if getattr(e, "is_flag", False) and e.name not in ("detach", "quiet")
        ]
        names = [name for each in flags for name in (*each.opts, *each.secondary_opts)]
        for option in (*names, "--replicas 0", "--args ''", "--env-add A=1"):
            assert "do not allow --" in refusal(ci(f"service update -d --image {app}:2 {option} web"))
        assert "without --image" in refusal(ci("service update -d web"))
        other = Storage(tmp_path, "other")
        assert "did not confirm" in refusal(
            ci(f"service update -d --image {app}@{other.image()['digest']} web")
        )
        own = Storage(tmp_path, "app").image(config={"Cmd": ["3"]})["digest"]
        assert ok(ci(f"service update -d --image {app}@{own} web")) == "web\n"

        async with Client([follower.address], Identity.in_folder(folder), TIMEOUT_S) as client:
            request = control.UpdateServiceImageRequest(ref="web", image=f"{app}:2", request_id="one")
            answer = await client.UpdateServiceImage(request)
            assert answer.service.service.spec.image == f"{app}:2"
            assert b"hunter2" not in answer.SerializeToString()
        assert "KEY=hunter2" in ok(as_root(leader, "service inspect web"))
        ok(as_root(leader, "swarm credentials rm ci"))
        assert "no longer" in refusal(ci(f"service update -d --image {app}:1 web"))


def test_exit_status_is_the_result_of_the_rollout(tmp_path):
    registry, storage, folder = "127.0.0.1:5000", Storage(tmp_path, "app"), tmp_path / "ci"
    (gate := tmp_path / "gate").mkdir()

    def push(tag, command="exec busybox sleep 9999"):
        """Push an image that is healthy once its tag is a file in `gate`."""
        health = {"Test": ["CMD-SHELL", f"test -e /gate/{tag}"], "Interval": 2 * 10**8, "Retries": 9999}
        config = {"Cmd": ["sh", "-c", command], "Healthcheck": health}
        return storage.tag(tag, storage.image(packed(busybox()), config=config))

    with (
        running(managers=3, workers=1, logs=tmp_path / "logs") as lab,
        serving(tmp_path, registry, partial(lab.popen, "m1")),
        serving(tmp_path, registry, partial(lab.popen, "m2")),
        serving(tmp_path, registry, partial(lab.popen, "m3")),
        serving(tmp_path, registry, partial(lab.popen, "w1")),
    ):
        swarm = Swarm(lab)
        roles = {row["ManagerStatus"]: row["Hostname"] for row in swarm.rows("node ls")}
        swarm.manager = roles["Reachable"]
        variables = settings(f"{lab.host(swarm.manager).address}:2377", folder)

        def roll_out(tag):
            argv = [SWARMNET, "service", "update", "--image", f"{registry}/app:{tag}", "shop_web"]
            env = {f"SWARMNET_{name.upper()}": value for name, value in variables.items()}
            job = lab.popen("w1", argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            assert job.stdout.readline() == "shop_web\n"
            return job

        def ends(job, status, text):
            output = job.communicate(timeout=300)[0]
            assert (job.returncode, text in output) == (status, True), output

        web = {
            "image": f"{registry}/app:1",
            "volumes": [f"{gate}:/gate"],
            "stop_grace_period": "1s",
            "deploy": {
                "update_config": {"failure_action": "rollback", "monitor": "1s"},
                "rollback_config": {"monitor": "1s"},
            },
        }
        stack = {"services": {"web": web}, "networks": {"default": {"driver_opts": {"encrypted": "false"}}}}
        (tmp_path / "stack.yml").write_text(json.dumps(stack))
        for tag in "123":
            push(tag)
        (gate / "1").touch()
        swarm.ask("swarm update --dispatcher-heartbeat 30s")
        swarm.ask(f"stack deploy --detach=false -c {tmp_path}/stack.yml shop")
        swarm.ask(f"{CREATE} {folder}")

        overtaken, last = roll_out("2"), roll_out("3")
        lab.kill(roles["Leader"])
        (gate / "3").touch()
        ends(last, 0, "converged")
        ends(overtaken, 1, "another update")
        push("broken", "exit 3")
        ends(roll_out("broken"), 1, "rolled back")
        push("3", "echo rebuilt; exec busybox sleep 9999")
        ends(roll_out("3"), 0, "converged")
        assert "rebuilt" in swarm.ask("service logs shop_web")
