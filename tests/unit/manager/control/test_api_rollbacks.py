"""Rollbacks: their objects are protected during an update, and checked before any task changes."""

from collections.abc import Callable, MutableSequence, Sequence

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.willing_workers import BAD, LOOPS, finish, running, web, work

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InUse
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store

Change = Callable[[types.ServiceSpec], object]
HOST = types.PUBLISH_MODE_HOST


@pytest.fixture
def swarm() -> Store:
    made = make_swarm()
    local.edit(made.state, types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_READY))
    return made


@pytest.fixture
async def api(swarm: Store) -> Control:
    """The API, with service `web` on network `front` using the secret and the config `old`."""
    made = make_api(swarm, FakeManagers())
    for name in ("old", "new"):
        await made.CreateSecret(control.CreateSecretRequest(name=name, data=b"x"), NO_CONTEXT)
        await made.CreateConfig(control.CreateConfigRequest(name=name, data=b"x"), NO_CONTEXT)
    await change(made, lambda spec: use(spec, "old"))
    finish_update(swarm)
    return made


def use(spec: types.ServiceSpec, name: str) -> None:
    for references in (spec.secrets, spec.configs):
        del references[:]
    spec.secrets.append(types.FileReference(name=name, target="password"))
    spec.configs.append(types.FileReference(name=name, target="/run/site"))


async def change(api: Control, by: Change) -> None:
    spec = types.ServiceSpec()
    spec.CopyFrom((await api.GetService(named("web"), NO_CONTEXT)).service.spec)
    by(spec)
    await api.UpdateService(control.UpdateServiceRequest(ref="web", spec=spec), NO_CONTEXT)


def named(ref: str) -> control.GetRequest:
    return control.GetRequest(ref=ref)


def finish_update(swarm: Store) -> None:
    finish(swarm.state, swarm.now().ToSeconds() + 1)


def state_of(swarm: Store) -> str:
    return types.UpdateState.Name(web(swarm.state).update_status.state).removeprefix("UPDATE_STATE_")


def publish(number: int, mode: types.PublishMode.ValueType = HOST) -> Change:
    def by(spec: types.ServiceSpec) -> None:
        del spec.endpoint.ports[:]
        spec.endpoint.ports.add(published=number, target=80, mode=mode)

    return by


async def test_next_change_clears_the_previous_update_status(api: Control, swarm: Store) -> None:
    """Otherwise Docker clients would not wait for the tasks of `service scale`."""
    assert state_of(swarm) == "COMPLETED"
    await change(api, lambda spec: setattr(spec, "replicas", 3))
    assert state_of(swarm) == "NONE"


async def test_replaced_objects_cannot_be_removed_during_an_update(api: Control, swarm: Store) -> None:
    removals = ((api.RemoveSecret, "secret"), (api.RemoveConfig, "config"))
    await change(api, lambda spec: use(spec, "new"))
    for remove, what in removals:
        with pytest.raises(
            InUse, match=f"{what} old is in use by service web until its update finishes"
        ) as error:
            await remove(named("old"), NO_CONTEXT)
        assert "swarmnet service ps web" in error.value.hint
    finish_update(swarm)
    for remove, _ in removals:
        await remove(named("old"), NO_CONTEXT)


async def test_detached_network_cannot_be_removed_during_an_update(api: Control, swarm: Store) -> None:
    await change(api, lambda spec: spec.ClearField("networks"))
    with pytest.raises(InUse, match="network front is in use by service web until its update finishes"):
        await api.RemoveNetwork(named("front"), NO_CONTEXT)
    finish_update(swarm)
    await api.RemoveNetwork(named("front"), NO_CONTEXT)
    with pytest.raises(FailedPrecondition, match="roll back service web: network net-front was removed"):
        await api.RollbackService(named("web"), NO_CONTEXT)


@pytest.mark.parametrize(
    ("mode", "update", "why", "hint"),
    [
        (types.SERVICE_MODE_GLOBAL, "COMPLETED", "node w1 is paused", "--availability active w1"),
        (types.SERVICE_MODE_REPLICATED, "PAUSED", "the update of service web is paused", "update web"),
        (types.SERVICE_MODE_REPLICATED, "ROLLBACK_PAUSED", "the update of service web is paused", "ps web"),
    ],
)
async def test_network_removal_fails_immediately_if_a_task_is_stuck_on_it(
    mode: types.ServiceMode.ValueType, update: str, why: str, hint: str, swarm: Store
) -> None:
    def leave(service: types.Service) -> None:
        service.spec.mode = mode
        service.update_status.state = types.UpdateState.Value(f"UPDATE_STATE_{update}")

    def pause(node: types.Node) -> None:
        node.availability = types.AVAILABILITY_PAUSE

    local.edit(swarm.state, types.Service, "svc-web", leave)
    local.edit(swarm.state, types.Node, "node-w1", pause)
    left = types.Task(meta=types.Meta(id="t1"), service_id="svc-web", node_id="node-w1")
    left.state = left.desired_state = types.TASK_STATE_RUNNING
    left.spec.networks.append("net-plain")
    local.put(swarm.state, left)
    with pytest.raises(InUse, match=f"network plain is in use by task t1: {why}") as error:
        await make_api(swarm, FakeManagers()).RemoveNetwork(named("plain"), NO_CONTEXT)
    assert hint in error.value.hint


async def test_rollback_to_a_removed_secret_changes_nothing(api: Control, swarm: Store) -> None:
    await change(api, lambda spec: use(spec, "new"))
    finish_update(swarm)
    await api.RemoveSecret(named("old"), NO_CONTEXT)
    before = web(swarm.state).SerializeToString(deterministic=True)
    with pytest.raises(FailedPrecondition, match="cannot roll back service web: secret old was removed"):
        await api.RollbackService(named("web"), NO_CONTEXT)
    assert web(swarm.state).SerializeToString(deterministic=True) == before

    again = await api.CreateSecret(control.CreateSecretRequest(name="old", data=b"y"), NO_CONTEXT)
    await api.RollbackService(named("web"), NO_CONTEXT)
    assert [each.id for each in web(swarm.state).spec.secrets] == [again.id]
    finish_update(swarm)
    assert (state_of(swarm), len(running(swarm.state))) == ("ROLLBACK_COMPLETED", 2)


async def test_rollback_to_a_missing_image_fails(api: Control, swarm: Store) -> None:
    def images(*names: str) -> None:
        for node in ("node-w1", "node-w2"):
            local.edit(swarm.state, types.Node, node, lambda n: have(n.capabilities.images, names))

    def have(images: MutableSequence[str], names: Sequence[str]) -> None:
        images[:] = names

    images("host", "web:1")
    # These workers never report that they are prepared, which only a stop-first update waits for.
    await change(api, lambda spec: setattr(spec.update, "order", types.UPDATE_ORDER_START_FIRST))
    await change(api, lambda spec: setattr(spec, "image", "web:1"))
    finish_update(swarm)
    await change(api, lambda spec: setattr(spec, "image", "host"))
    finish_update(swarm)
    images("host")
    with pytest.raises(FailedPrecondition, match="roll back service web: no node has the image web:1"):
        await api.RollbackService(named("web"), NO_CONTEXT)


@pytest.mark.parametrize("mode", [HOST, types.PUBLISH_MODE_INGRESS])
async def test_rollback_needs_its_port_to_be_free(
    mode: types.PublishMode.ValueType, api: Control, swarm: Store
) -> None:
    for number in (8080, 8081):
        await change(api, publish(number, mode))
        finish_update(swarm)
    other = types.ServiceSpec(name="other", image="host", replicas=1)
    publish(8080, types.PUBLISH_MODE_INGRESS)(other)
    await api.CreateService(control.CreateServiceRequest(spec=other), NO_CONTEXT)
    with pytest.raises(FailedPrecondition, match="port '8080' is already in use by service 'other'"):
        await api.RollbackService(named("web"), NO_CONTEXT)
    await api.RemoveService(named("other"), NO_CONTEXT)
    await api.RollbackService(named("web"), NO_CONTEXT)
    assert [each.published for each in web(swarm.state).spec.endpoint.ports] == [8080]


async def test_rollback_attaches_to_the_current_ingress_network(api: Control, swarm: Store) -> None:
    await change(api, publish(8080, types.PUBLISH_MODE_INGRESS))
    finish_update(swarm)
    await change(api, lambda spec: spec.ClearField("endpoint"))
    finish_update(swarm)
    gone = (await api.GetNetwork(named("ingress"), NO_CONTEXT)).meta.id
    await api.RemoveService(named("ingress"), NO_CONTEXT)
    while any(gone in task.spec.networks for task in local.tasks(swarm.state)):
        local.settle(swarm.state, *LOOPS)
        work(swarm.state, local.NOW)
    await api.RemoveNetwork(named("ingress"), NO_CONTEXT)
    await api.RollbackService(named("web"), NO_CONTEXT)
    mesh = (await api.GetNetwork(named("ingress"), NO_CONTEXT)).meta.id
    assert mesh != gone
    assert list(web(swarm.state).spec.networks) == ["net-front", mesh]


async def fail(
    api: Control, swarm: Store, by: Change, meanwhile: Callable[[], object] = lambda: None
) -> None:
    """Run an update whose tasks fail and whose failure action is rollback."""

    def bad(spec: types.ServiceSpec) -> None:
        by(spec)
        spec.env[:], spec.update.failure_action = [BAD], types.FAILURE_ACTION_ROLLBACK

    await change(api, bad)
    meanwhile()
    finish_update(swarm)


async def test_automatic_rollback_restores_the_ports(api: Control, swarm: Store) -> None:
    await change(api, publish(8080, types.PUBLISH_MODE_INGRESS))
    finish_update(swarm)
    await fail(api, swarm, publish(8081, types.PUBLISH_MODE_INGRESS))
    assert state_of(swarm) == "ROLLBACK_COMPLETED"
    mesh = (await api.GetNetwork(named("ingress"), NO_CONTEXT)).meta.id
    spec = web(swarm.state).spec
    assert ([each.published for each in spec.endpoint.ports], spec.networks[-1]) == ([8080], mesh)


async def test_update_pauses_with_a_reason_if_rollback_is_impossible(api: Control, swarm: Store) -> None:
    ingress = types.PUBLISH_MODE_INGRESS
    await change(api, publish(8080, ingress))
    finish_update(swarm)
    networks = list(web(swarm.state).spec.networks)
    other = local.service(
        "other", endpoint=types.EndpointSpec(ports=[types.PublishedPort(published=8080, target=80)])
    )
    await fail(api, swarm, publish(8081, ingress), lambda: local.put(swarm.state, other))
    message = web(swarm.state).update_status.message
    assert state_of(swarm) == "PAUSED"
    assert "update paused due to failure or early termination of task" in message
    assert "cannot roll back service web: port '8080' is already in use by service 'other'" in message
    local.remove(swarm.state, types.Service, "svc-other")
    await api.RollbackService(named("web"), NO_CONTEXT)
    assert list(web(swarm.state).spec.networks) == networks
