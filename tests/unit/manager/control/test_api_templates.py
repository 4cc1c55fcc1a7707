"""Templates are rejected by the control API if invalid, and otherwise expanded for each task."""

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, create_service, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, NotFound
from swarmnet.core.limits import MAX_FILLED_BYTES, MAX_PLACEHOLDERS
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.orchestrator import allocator, scheduler
from swarmnet.manager.store import Store

PASSWORD = b"correct \xff horse"


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(swarm: Store) -> Control:
    return make_api(swarm, FakeManagers())


async def make_config(api: Control, data: bytes, driver: str = "golang") -> None:
    request = control.CreateConfigRequest(name="site", data=data, template_driver=driver)
    await api.CreateConfig(request, NO_CONTEXT)


def assigned(swarm: Store) -> dispatcher.Assignment:
    """Place all tasks and return w1's assignment."""
    state = swarm.state
    local.settle(state, trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
    assignments = Assignments(state, ())
    node = assignments.node("node-w1")
    assert node is not None
    return assignments.of(node).base


async def test_templates_are_expanded_per_task(api: Control, swarm: Store) -> None:
    await api.CreateSecret(control.CreateSecretRequest(name="key", data=PASSWORD), NO_CONTEXT)
    await make_config(api, b'{{.Task.Slot}} {{env "AT"}} {{secret "key"}}')
    files = {
        "secrets": [types.FileReference(name="key")],
        "configs": [types.FileReference(name="site", target="/run/site")],
    }
    await create_service(replicas=2, env=["AT={{.Node.Hostname}}"], hostname="n-{{.Task.Slot}}", **files)(api)
    assignment = assigned(swarm)
    blobs = {each.id: each.data for each in assignment.blobs}
    tasks = {each.task.slot: each.task.spec for each in assignment.tasks if each.service_name == "new"}
    assert {slot: (spec.hostname, list(spec.env)) for slot, spec in tasks.items()} == {
        1: ("n-1", ["AT=w1"]),
        2: ("n-2", ["AT=w1"]),
    }
    assert [blobs[tasks[slot].configs[0].id] for slot in (1, 2)] == [b"1 w1 " + PASSWORD, b"2 w1 " + PASSWORD]
    assert [blobs[spec.secrets[0].id] for spec in tasks.values()] == [PASSWORD, PASSWORD]
    assert len(blobs) == 3


async def test_invalid_template_is_rejected_by_name(api: Control) -> None:
    for fields in (
        {"env": ["A={{.Message}}"]},
        {"hostname": "{{.Message}}"},
        {"mounts": [types.Mount(source="{{.Message}}", target="/data")]},
    ):
        with pytest.raises(InvalidArgument, match=r"placeholder \{\{.Message\}\} is not known"):
            await create_service(**fields)(api)
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source="/a/{{.Service.Labels.up}}", target="/data")
    with pytest.raises(InvalidArgument, match="invalid mount source"):
        await create_service(mounts=[mount], labels={"up": ".."})(api)
    with pytest.raises(InvalidArgument, match=r"placeholder \{\{range x\}\} is not known"):
        await make_config(api, b"{{range x}}")
    with pytest.raises(InvalidArgument, match="unknown template driver 'jinja'"):
        await make_config(api, b"x", "jinja")
    with pytest.raises(InvalidArgument, match=f"template is longer than {MAX_FILLED_BYTES} bytes"):
        await make_config(api, b"{{.Node.ID}}" * (MAX_FILLED_BYTES // 25 + 1))


async def test_placeholders_per_service_are_limited(api: Control) -> None:
    with pytest.raises(InvalidArgument, match=f"can have at most {MAX_PLACEHOLDERS} placeholders"):
        await create_service(env=['A={{""}}' * MAX_PLACEHOLDERS, 'B={{""}}'])(api)


async def test_oversized_expansion_does_not_break_the_nodes_assignment(api: Control, swarm: Store) -> None:
    await make_config(api, b"{{.Task.Slot}}")
    volume = types.Mount(target="/data", volume_labels={"com.docker.a": "{{.Node.Hostname}}" * 1000})
    site = types.FileReference(name="site", target="/run/site")
    await create_service(mounts=[volume], configs=[site])(api)
    hostname = "n" * (MAX_FILLED_BYTES // 1000 + 1)
    local.edit(swarm.state, types.Node, "node-w1", lambda each: setattr(each, "hostname", hostname))
    assert [each.data for each in assigned(swarm).blobs] == [b"1"]


async def test_utf16_template_is_rejected(
    api: Control,
) -> None:
    with pytest.raises(InvalidArgument, match="in UTF-16"):
        await make_config(api, "{{.Task.Slot}}".encode("utf-16"))
    await make_config(api, "{{.Task.Slot}}".encode("utf-16"), driver="")


async def test_service_must_have_the_secrets_that_its_templates_use(api: Control) -> None:
    await make_config(api, b'{{secret "key"}}')
    with pytest.raises(
        NotFound, match="asks for the secret at /run/secrets/key, which service new does not have"
    ):
        await create_service(configs=[types.FileReference(name="site", target="/run/site")])(api)


async def test_service_from_a_release_without_templates_can_be_updated(api: Control, swarm: Store) -> None:
    local.edit(swarm.state, types.Service, "svc-web", lambda each: each.spec.env.append("F={{.Message}}"))
    service = (await api.GetService(control.GetRequest(ref="web"), NO_CONTEXT)).service
    service.spec.labels["a"] = "b"
    await api.UpdateService(control.UpdateServiceRequest(ref="web", spec=service.spec), NO_CONTEXT)
    service.spec.env.append("G={{.Message}}")
    with pytest.raises(InvalidArgument, match="is not known"):
        await api.UpdateService(control.UpdateServiceRequest(ref="web", spec=service.spec), NO_CONTEXT)
    assert ["F={{.Message}}"] in [list(each.task.spec.env) for each in assigned(swarm).tasks]


async def test_update_revalidates_previously_valid_templates(api: Control) -> None:
    await create_service(env=[f"A{n}={{{{.Service.Labels.zone}}}}" for n in range(16)], labels={"zone": "a"})(
        api
    )
    service = (await api.GetService(control.GetRequest(ref="new"), NO_CONTEXT)).service
    too_long = {"zone": "x" * (MAX_FILLED_BYTES // 16)}
    for labels, why in (({}, "asks for the label 'zone'"), (too_long, "the environment is longer")):
        service.spec.labels.clear()
        service.spec.labels.update(labels)
        with pytest.raises(InvalidArgument, match=why):
            await api.UpdateService(control.UpdateServiceRequest(ref="new", spec=service.spec), NO_CONTEXT)
