"""Tests of the Engine API's filters, task lookups and logs."""

import json
from collections.abc import AsyncIterator

import pytest
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import Docker, serving
from tests.unit.local_raft import edit, put, remove, service

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.parsing.filters import Filter, has_label
from swarmnet.core.docker.streams import log_frame
from swarmnet.core.orchestrator.task_display import starting_message


@pytest.fixture
async def docker() -> AsyncIterator[Docker]:
    async with serving(make_swarm()) as docker:
        for slot, id_ in enumerate(("abc", "abd", "b"), 1):
            task = types.Task(meta=types.Meta(id=id_), service_id="svc-web", slot=slot, node_id="node-w1")
            task.spec.name, task.state, task.container_id = "web", types.TASK_STATE_RUNNING, id_.upper()
            task.attachments.add(network_id="net-front", address=f"10.0.1.1{slot}/24")
            put(docker.store.state, task)
        yield docker


async def test_all_label_filters_must_match(docker: Docker) -> None:
    labels = {env: {"app": "shop", "env": env} for env in ("prod", "test")}
    put(docker.store.state, *(service(name, labels=each) for name, each in labels.items()))
    filters = json.dumps({"label": ["app=shop", "env=test"], "name": ["prod", "test"]})
    assert [each["ID"] for each in (await docker.get("/services", filters=filters)).body] == ["svc-test"]
    in_cli = Filter(["label=app=shop", "label=env=test"], {"label": has_label})
    assert [name for name, each in labels.items() if in_cli(each)] == ["test"]


@pytest.mark.parametrize(
    ("name", "value", "found"),
    [
        ("name", "^front$", "front"),
        ("name", "^fron$|^lain", ""),
        ("name", "f.*t|l.in", "front plain"),
        ("name", r"l\.in", ""),
        ("dangling", "true", "plain"),
        ("dangling", "false", "front"),
    ],
)
async def test_network_filters(docker: Docker, name: str, value: str, found: str) -> None:
    listed = await docker.get("/networks", filters=json.dumps({name: [value]}))
    assert [each["Name"] for each in listed.body] == found.split()


async def test_unsupported_pattern_is_refused(docker: Docker) -> None:
    assert (await docker.get("/networks", filters='{"name": ["(a+)+"]}')).status == 400


async def test_network_inspect_honours_scope_and_verbose(docker: Docker) -> None:
    assert (await docker.get("/networks/front", scope="local")).status == 404
    web = (await docker.get("/networks/front", scope="swarm", verbose="1")).body["Services"]["web"]
    assert {"Name": "web.3.b", "EndpointID": "b", "EndpointIP": "10.0.1.13"} in web["Tasks"]


async def test_one_task_is_found_without_listing_tasks(docker: Docker) -> None:
    assert (await docker.get("/tasks/ab")).status == 400
    remove(docker.store.state, types.Task, "abc")
    for ref in ("a", "ab", "abd", "web.2"):
        assert (await docker.get(f"/tasks/{ref}")).body["Status"]["ContainerStatus"]["ContainerID"] == "ABD"
    for ref in ("abc", "abde", "web.1"):
        assert (await docker.get(f"/tasks/{ref}")).status == 404
    assert "ListTasks" not in dict(docker.swarm.asked)


async def test_incomplete_logs_end_with_an_error(docker: Docker) -> None:
    body = await (await docker.http.get("/services/web/logs?stdout=1&details=1")).text("latin-1")
    notice, _, error = body.partition("\x03\0\0\0")
    assert notice[0] == "\x02"
    assert "com.docker.swarm.node.id=node-w1," in notice, "Docker's client refuses a line without its origin"
    assert notice.endswith(" swarmnet: warning: no logs from node w1: not asked\n")
    assert error[4:].startswith("the logs are incomplete: no logs from node w1: not asked")


def test_terminal_output_is_not_framed() -> None:
    task = types.Task(spec=types.ServiceSpec(tty=True))
    assert log_frame(types.LogLine(data=b"a"), task, timestamps=False, details=False) == b"a\n"


async def test_task_that_is_not_healthy_yet_is_starting(docker: Docker) -> None:
    task = types.Task(meta=types.Meta(id="c"), service_id="svc-web", slot=4, state=types.TASK_STATE_PREPARING)
    task.message = starting_message("refused")
    put(docker.store.state, task)
    status = (await docker.get("/tasks/web.4")).body["Status"]
    assert (status["State"], status["Message"], "Err" in status) == ("starting", task.message, False)


@pytest.mark.parametrize(
    ("digest", "is_forced", "looks_up", "expected"),
    [
        ("sha256:1", False, False, "engines' copies"),
        ("sha256:1", True, False, "resolved"),
        ("", True, False, "engines' copies"),
        ("", False, True, "resolved"),
    ],
)
async def test_update_resolves_the_tag_if_dockers_client_would(docker, digest, is_forced, looks_up, expected):
    state, cli = docker.store.state, {"User-Agent": "Docker-Client/28.5.2 (linux)"}
    web = (await docker.get("/services/web")).body
    edit(state, types.Service, web["ID"], lambda each: setattr(each.spec, "image_digest", digest))
    web["Spec"]["TaskTemplate"]["ForceUpdate"] = int(is_forced)
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "host"
    if looks_up:
        await docker.http.get("/distribution/host/json", headers=cli)
    path = f"/services/web/update?version={state.get(types.Service, web['ID']).meta.version}"
    await docker.http.post(path, json=web["Spec"], headers=cli)
    asked = dict(docker.swarm.asked)["UpdateService"]
    assert (asked.resolve_image, asked.use_engine_copies) == (expected == "resolved", expected != "resolved")
