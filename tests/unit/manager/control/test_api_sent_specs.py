"""Specs are returned as the client sent them, next to the spec with defaults."""

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, WatchContext, make_api, make_swarm
from tests.unit.willing_workers import BAD, finish, web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store

PORT = types.PublishedPort(target=80, mode=types.PUBLISH_MODE_HOST)
SPECS = {
    "the least": types.ServiceSpec(image="host"),
    "by names": types.ServiceSpec(
        image="host",
        networks=["front", "front"],
        aliases=[types.NetworkAliases(network="front", names=["shop"])],
        secrets=[types.FileReference(name="password")],
        configs=[types.FileReference(name="site", target="run/site")],
    ),
    "ports to choose": types.ServiceSpec(image="host", endpoint=types.EndpointSpec(ports=[PORT, PORT])),
    "half a policy": types.ServiceSpec(image="host", update=types.UpdatePolicy(max_failure_ratio=0.1)),
    "a message with nothing in it": types.ServiceSpec(image="host", restart=types.RestartPolicy()),
    "a job": types.ServiceSpec(image="host", mode=types.SERVICE_MODE_REPLICATED_JOB, replicas=2),
}


@pytest.fixture
def swarm() -> Store:
    made = make_swarm()
    local.edit(made.state, types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_READY))
    return made


@pytest.fixture
async def api(swarm: Store) -> Control:
    made = make_api(swarm, FakeManagers())
    await made.CreateSecret(control.CreateSecretRequest(name="password", data=b"x"), NO_CONTEXT)
    await made.CreateConfig(control.CreateConfigRequest(name="site", data=b"x"), NO_CONTEXT)
    return made


def named(ref: str) -> control.GetRequest:
    return control.GetRequest(ref=ref)


async def get_service(api: Control, name: str = "shop") -> types.Service:
    return (await api.GetService(named(name), NO_CONTEXT)).service


async def send(api: Control, spec: types.ServiceSpec) -> None:
    await api.UpdateService(control.UpdateServiceRequest(ref=spec.name, spec=spec), NO_CONTEXT)


def spec_of(name: str, like: types.ServiceSpec = SPECS["the least"], **fields: object) -> types.ServiceSpec:
    made = types.ServiceSpec(name=name, **fields)  # type: ignore[arg-type]
    made.MergeFrom(like)
    return made


@pytest.mark.parametrize("like", SPECS.values(), ids=SPECS.keys())
async def test_sent_service_spec_is_returned(api: Control, swarm: Store, like: types.ServiceSpec) -> None:
    sent = spec_of("shop", like)
    await api.CreateService(control.CreateServiceRequest(spec=sent), NO_CONTEXT)
    service = await get_service(api)
    assert service.sent_spec == sent
    assert service.spec != sent, "defaults are missing"
    assert not service.spec.HasField("sent"), "an internal field leaked"
    kept = next(each for each in swarm.state.all(types.Service) if each.spec.name == "shop")
    assert not kept.HasField("sent_spec"), "the state has the difference only"
    await send(api, service.spec)
    service = await get_service(api)
    assert service.sent_spec == service.spec


async def test_sent_spec_follows_updates_scaling_and_rollbacks(api: Control) -> None:
    first, second = spec_of("shop", SPECS["by names"]), spec_of("shop", env=["A=1"])
    await api.CreateService(control.CreateServiceRequest(spec=first), NO_CONTEXT)
    await send(api, second)
    assert (await get_service(api)).sent_spec == second
    await api.ScaleService(control.ScaleServiceRequest(ref="shop", replicas=3), NO_CONTEXT)
    second.replicas = 3
    assert (await get_service(api)).sent_spec == second
    back = await api.RollbackService(named("shop"), NO_CONTEXT)
    first.replicas = back.service.spec.replicas
    assert back.service.sent_spec == first
    listed = await api.ListServices(control.ListRequest(names=["shop"]), NO_CONTEXT)
    assert listed.services[0].service.sent_spec == first


async def test_rollback_to_a_recreated_secret_keeps_the_sent_spec(api: Control, swarm: Store) -> None:
    sent = spec_of("web")
    sent.secrets.add(id=(await api.GetSecret(named("password"), NO_CONTEXT)).meta.id, target="/run/p")
    now = swarm.now().ToSeconds() + 1
    for spec in (sent, spec_of("web", env=["A=1"])):
        await send(api, spec)
        now = finish(swarm.state, now)
    await api.RemoveSecret(named("password"), NO_CONTEXT)
    await api.CreateSecret(control.CreateSecretRequest(name="password", data=b"y"), NO_CONTEXT)
    back = await api.RollbackService(named("web"), NO_CONTEXT)
    assert back.service.spec.secrets[0].id != sent.secrets[0].id
    assert back.service.sent_spec == sent


async def test_automatic_rollback_restores_the_sent_spec_and_tasks_omit_it(
    api: Control, swarm: Store
) -> None:
    good = spec_of("web", networks=["front"], replicas=2)
    good.update.failure_action = types.FAILURE_ACTION_ROLLBACK
    await send(api, good)
    now = finish(swarm.state, swarm.now().ToSeconds() + 1)
    bad = types.ServiceSpec(env=[BAD])
    bad.MergeFrom(good)
    await send(api, bad)
    finish(swarm.state, now)
    assert web(swarm.state).update_status.state == types.UPDATE_STATE_ROLLBACK_COMPLETED
    assert (await get_service(api, "web")).sent_spec == good
    assert not any(task.spec.HasField("sent") for task in local.tasks(swarm.state))


async def test_a_spec_that_was_read_and_sent_back_replaces_nothing(api: Control, swarm: Store) -> None:
    """The rollback target is unchanged too."""
    first, second = spec_of("web", env=["A=1"]), spec_of("web", env=["A=2"])
    await send(api, first)
    await send(api, second)
    finish(swarm.state, swarm.now().ToSeconds() + 1)
    before = await get_service(api, "web")
    await send(api, before.spec)
    after = await get_service(api, "web")
    assert (after.spec_version, after.previous_spec) == (before.spec_version, before.previous_spec)
    assert (after.update_status, after.sent_spec) == (before.update_status, before.spec)
    await send(api, before.spec)
    assert (await get_service(api, "web")).meta.version == after.meta.version


async def test_change_in_sent_form_does_not_replace_tasks(api: Control) -> None:
    await send(api, spec_of("web"))
    before = await get_service(api, "web")
    before.spec.labels["sent"] = "whole"
    await send(api, before.spec)
    assert (await get_service(api, "web")).spec_version == before.spec_version


async def test_service_from_a_previous_release_has_no_sent_spec(api: Control) -> None:
    assert not (await get_service(api, "web")).HasField("sent_spec")


NETWORKS = {
    "the least": control.CreateNetworkRequest(),
    "a subnet in another form": control.CreateNetworkRequest(
        driver="overlay",
        subnets=["10.9.0.0/255.255.255.0"],
        options={"encrypted": ""},
        labels={"a": "b"},
        internal=True,
    ),
    "with details": control.CreateNetworkRequest(
        subnets=["fd00:1::/64", "10.9.0.0/24"],
        details=[types.Subnet(cidr="10.9.0.0/24", gateway="10.9.0.9", aux_addresses={"router": "10.9.0.8"})],
        attachable=True,
    ),
    "the mesh's": control.CreateNetworkRequest(ingress=True),
}


@pytest.mark.parametrize("request_", NETWORKS.values(), ids=NETWORKS.keys())
async def test_sent_network_spec_is_returned(api: Control, request_: control.CreateNetworkRequest) -> None:
    request_.name = "back"
    await api.CreateNetwork(request_, NO_CONTEXT)
    network = await api.GetNetwork(named("back"), NO_CONTEXT)
    assert control.CreateNetworkRequest.FromString(network.sent_spec.SerializeToString()) == request_
    listed = await api.ListNetworks(control.ListRequest(), NO_CONTEXT)
    assert [each.sent_spec for each in listed.networks if each.name == "back"] == [network.sent_spec]
    assert [each.name for each in listed.networks if not each.HasField("sent_spec")] == ["front", "plain"]


def test_network_spec_has_the_fields_of_its_request() -> None:
    spec_fields, request_fields = (
        {each.name: each.number for each in kind.DESCRIPTOR.fields}
        for kind in (types.NetworkSpec, control.CreateNetworkRequest)
    )
    assert spec_fields == {name: number for name, number in request_fields.items() if name != "request_id"}


async def test_watch_includes_sent_specs(api: Control) -> None:
    context = WatchContext()
    watch = api.Watch(control.WatchRequest(bookmark=True), context)  # type: ignore[arg-type]
    await anext(watch)
    await api.CreateNetwork(control.CreateNetworkRequest(name="back"), NO_CONTEXT)
    await api.CreateService(control.CreateServiceRequest(spec=spec_of("shop")), NO_CONTEXT)
    seen = {}
    while "service" not in seen:
        event = await anext(watch)
        seen[event.WhichOneof("object")] = event
    await watch.aclose()
    assert seen["network"].network.sent_spec == types.NetworkSpec(name="back")
    assert seen["service"].service.sent_spec == spec_of("shop")


async def test_configs_secrets_and_nodes_are_stored_as_sent(api: Control) -> None:
    """They therefore need no separate sent form."""
    labels = {"a": "b", "c": ""}
    config = control.CreateConfigRequest(
        name="c", data=b"{{.Node.ID}}", labels=labels, template_driver="golang"
    )
    secret = control.CreateSecretRequest(
        name="s", data=b"{{.Node.ID}}", labels=labels, template_driver="golang"
    )
    node = control.UpdateNodeRequest(ref="w1", availability=types.AVAILABILITY_PAUSE, labels=labels)
    await api.CreateConfig(config, NO_CONTEXT)
    await api.CreateSecret(secret, NO_CONTEXT)
    await api.UpdateNode(node, NO_CONTEXT)
    kept = await api.GetConfig(named("c"), NO_CONTEXT)
    hidden = await api.GetSecret(named("s"), NO_CONTEXT)
    for made, request in ((kept, config), (hidden, secret)):
        made.ClearField("meta")
        request.ClearField("data" if made is hidden else "request_id")
        assert {field.name: value for field, value in made.ListFields()} == {
            field.name: value for field, value in request.ListFields()
        }
    worker = (await api.GetNode(named("w1"), NO_CONTEXT)).node
    assert (dict(worker.labels), worker.availability) == (labels, types.AVAILABILITY_PAUSE)
