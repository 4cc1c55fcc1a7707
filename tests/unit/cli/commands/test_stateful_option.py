"""The three states of `--stateful` and its label, in the CLI and the Docker API."""

import json

import pytest
from tests.tools.stack_state import connect
from tests.unit.cli.docker_api.test_api import web
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import Host
from tests.unit.local_raft import set_version

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.docker.option_labels import STATEFUL
from swarmnet.core.docker.services import service_document
from swarmnet.manager.store import Store


@pytest.fixture
def swarm() -> Store:
    store = make_swarm()
    set_version(store.state, CURRENT)
    return store


def stored(swarm: Store) -> bool | None:
    (spec,) = (each.spec for each in swarm.state.all(types.Service) if each.spec.name == "shop")
    return spec.stateful if spec.HasField("stateful") else None


def test_options_store_the_opt_out_and_removing_the_label_restores_the_default(
    host: Host, swarm: Store
) -> None:
    connect(host.manager(), swarm)
    host.swarmnet("service", "create", "-d", "--name=shop", "host", "true")
    for option, expected in (
        ("--env-add=A=1", None),
        ("--stateful=false", False),
        ("--env-add=A=2", False),
        (f"--label-rm={STATEFUL}", None),
        ("--stateful", True),
        (f"--label-rm={STATEFUL}", None),
        ("--no-stateful", False),
    ):
        result = host.swarmnet("service", "update", "-d", option, "shop")
        assert (result.status, "has none" in result.err, stored(swarm)) == (0, False, expected), option


async def test_dockers_client_keeps_the_opt_out_until_it_removes_the_label(swarm: Store) -> None:
    async with serving(swarm) as docker:
        await docker.post("/services/create", web())
        # An update through our own API discards the JSON that Docker's client sent.
        spec = (await docker.swarm.GetService(control.GetRequest(ref="shop"))).service.spec
        spec.stateful = False
        await docker.swarm.UpdateService(control.UpdateServiceRequest(ref="shop", spec=spec))
        for removed, expected in (("other", False), (STATEFUL, None)):
            shown = (await docker.get("/services/shop")).body
            shown["Spec"]["Labels"].pop(removed, None)
            await docker.post("/services/shop/update", shown["Spec"], version=str(shown["Version"]["Index"]))
            assert stored(swarm) is expected


@pytest.mark.parametrize(
    ("option", "is_stateful", "label", "pretty", "in_gateway"),
    [
        (None, False, None, None, None),
        (None, True, "true", "true (a single replica with a local volume)", None),
        (True, False, "true", "true", "true"),  # a manager of 0.8.0 does not set the view's field
        (True, True, "true", "true", "true"),
        (False, False, "false", "false", "false"),
    ],
)
def test_only_our_own_inspect_shows_that_a_service_is_stateful_by_default(
    host: Host,
    option: bool | None,
    is_stateful: bool,
    label: str | None,
    pretty: str | None,
    in_gateway: str | None,
) -> None:
    service = types.Service(spec=types.ServiceSpec(stateful=option))
    view = control.ServiceView(service=service, stateful=is_stateful)
    host.manager().answers.update(GetService=[view], ListNetworks=[control.ListNetworksResponse()])
    (document,) = json.loads(host.swarmnet("service", "inspect", "shop").out)
    lines = host.swarmnet("service", "inspect", "--pretty", "shop").out.splitlines()
    assert document["Spec"]["Labels"].get(STATEFUL) == label
    assert next((e.partition(":")[2].strip() for e in lines if e.startswith("Stateful")), None) == pretty
    assert service_document(view, defaults=True)["Spec"]["Labels"].get(STATEFUL) == in_gateway
