"""`--with-registry-auth` passes credentials from docker's config only to the nodes that pull the image."""

import json
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import Host, make_host
from tests.unit.local_raft import edit, put, settle

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.updates import needs_update
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.orchestrator import reaper
from swarmnet.manager.store import Store

IMAGE = "registry.example:5000/web:1"
AUTH = types.RegistryAuth(username="me", password="correct:horse")
TOKEN = types.RegistryAuth(identity_token="battery")


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    yield from make_host(tmp_path, capsys, monkeypatch)


def written(folder: Path, **config: object) -> Path:
    file = folder / "config.json"
    file.write_text(json.dumps(config))
    return file


def test_cli_sends_credentials_only_when_asked(host: Host, tmp_path: Path) -> None:
    fake = host.manager()
    fake.answers["CreateService"] = [control.CreateServiceResponse(id="s")]
    written(tmp_path, auths={"registry.example:5000": {"auth": b64encode(b"me:correct:horse").decode()}})
    for line in ("", "--with-registry-auth"):
        assert host.swarmnet(*f"service create -d {line} {IMAGE}".split()).status == 0
    public = host.swarmnet("service", "create", "-d", "--with-registry-auth", "nginx")
    assert "config.json has no credentials for docker.io; pulling" in public.err
    own = host.swarmnet("service", "create", "-d", "--with-registry-auth", "host", "true")
    assert own.err == ""  # the `host` image has no registry
    without, with_, none, _ = fake.requests["CreateService"]
    assert with_.registry_auth == AUTH
    assert not without.HasField("registry_auth")
    assert not none.HasField("registry_auth")


async def create(swarm: Store) -> types.ServiceSpec:
    edit(swarm.state, types.Node, "node-w1", lambda node: node.capabilities.executors.append("docker"))
    api = make_api(swarm, FakeManagers())
    request = control.CreateServiceRequest(spec=types.ServiceSpec(name="db", image=IMAGE), registry_auth=AUTH)
    request.spec.registry_auth = "somebody else's secret"
    answer = await api.CreateService(request, NO_CONTEXT)
    view = await api.GetService(control.GetRequest(ref=answer.id), NO_CONTEXT)
    assert AUTH.password.encode() not in view.SerializeToString()
    return view.service.spec


async def update(swarm: Store, **request: object) -> types.ServiceSpec:
    """Update the service with these spec fields or credentials, and return its new spec."""
    api = make_api(swarm, FakeManagers())
    spec = (await api.GetService(control.GetRequest(ref="db"), NO_CONTEXT)).service.spec
    auth = request.pop("registry_auth", None)
    spec.MergeFrom(types.ServiceSpec(**request))  # type: ignore[arg-type]
    asked = control.UpdateServiceRequest(ref="db", spec=spec, registry_auth=auth)  # type: ignore[arg-type]
    return (await api.UpdateService(asked, NO_CONTEXT)).service.service.spec


def kept(swarm: Store) -> set[str]:
    """Run the reaper, and return the ids of the remaining secret data."""
    settle(swarm.state, reaper.Reaper().plan)
    return {each.meta.id for each in swarm.state.all(store.SecretData)}


async def test_only_nodes_with_the_services_tasks_get_the_credentials() -> None:
    swarm = make_swarm()
    spec = await create(swarm)
    running = types.TASK_STATE_RUNNING
    task = types.Task(
        meta=types.Meta(id="t"), node_id="node-w1", spec=spec, state=running, desired_state=running
    )
    put(swarm.state, task)
    assignments = Assignments(swarm.state, [])
    sent = {}
    for candidate in swarm.state.all(types.Node):
        if (node := assignments.node(candidate.meta.id)) is not None:
            sent[candidate.meta.id] = [blob.data for blob in assignments.of(node).base.blobs]
    assert sent.pop("node-w1") == [AUTH.SerializeToString()]
    assert sent
    assert not any(sent.values())


async def test_credentials_are_kept_while_a_service_may_need_them() -> None:
    swarm = make_swarm()
    first = await create(swarm)
    assert (await update(swarm, env=["A=1"])).registry_auth == first.registry_auth
    same = await update(swarm, registry_auth=AUTH)
    assert same.registry_auth == first.registry_auth
    second = await update(swarm, registry_auth=TOKEN)
    assert not needs_update(same, second)
    assert kept(swarm) == {first.registry_auth, second.registry_auth}
    assert (await update(swarm, image="other.example/web")).registry_auth == ""
    # no update has finished, so a rollback returns to the first spec
    assert kept(swarm) == {first.registry_auth}
    await make_api(swarm, FakeManagers()).RemoveService(control.GetRequest(ref="db"), NO_CONTEXT)
    assert kept(swarm) == set()
