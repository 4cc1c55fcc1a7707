"""`Init: false` in the Engine API, which the docker CLI also sends when the user gave no option."""

import pytest
from tests.unit.cli.docker_api.test_api import web
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.core.docker.service_document import spec_document
from swarmnet.core.ids import STACK_LABEL


@pytest.mark.parametrize(
    ("agent", "labels", "init", "no_init"),
    [
        ("Docker-Client/28.0.0 (linux)", {}, False, False),
        ("Docker-Client/28.0.0 (linux)", {STACK_LABEL: "app"}, False, True),
        ("docker-sdk-python/7.1.0", {}, False, True),
        ("docker-sdk-python/7.1.0", {}, None, False),
    ],
)
async def test_init_keeps_its_meaning_in_an_update(
    agent: str, labels: dict[str, str], init: bool | None, no_init: bool
) -> None:
    async with serving(make_swarm()) as docker:
        body = web(Init=init) | {"Labels": labels}
        await docker.http.post("/services/create", json=body, headers={"User-Agent": agent})
        shown = (await docker.get("/services/shop")).body
        version = str(shown["Version"]["Index"])
        assert (await docker.post("/services/shop/update", shown["Spec"], version=version)).status == 200
        spec = (await docker.swarm.GetService(control.GetRequest(ref="shop"))).service.spec
    assert spec.no_init == no_init
    assert ("Init" in spec_document(spec)["TaskTemplate"]["ContainerSpec"]) == no_init
