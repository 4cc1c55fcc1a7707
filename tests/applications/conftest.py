"""A lab for each module, with the images in a registry and the encrypted network `apps`."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from tests.applications.images import IMAGES, LAYERS, store
from tests.applications.ledger import Witness
from tests.e2e.labs import Swarm
from tests.support import registries

from swarmnet.lab import running


@pytest.fixture(scope="module")
def swarm(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    folder = tmp_path_factory.mktemp("applications")
    for name in IMAGES:
        store(folder, name)
    with pytest.MonkeyPatch.context() as patch:
        mirror = registries.use_lab_mirror(patch)
        with (
            running(managers=1, workers=2, logs=LAYERS / "logs" / request.path.stem) as lab,
            registries.serving(folder, mirror, partial(lab.popen, "m1")),
        ):
            made = Swarm(lab)
            made.ask("swarm update --dispatcher-heartbeat 30s")  # unpacking keeps the one CPU busy
            made.ask("network create --opt encrypted apps")
            yield made


@pytest.fixture
def witness(tmp_path: Path) -> Iterator[Witness]:
    with closing(Witness(tmp_path)) as made:
        yield made


@pytest.fixture(autouse=True)
def _remove_services(swarm: Swarm) -> Iterator[None]:
    yield
    print(swarm.ask("logs --tail 30"))
    swarm.ask(f"service rm {swarm.ask('service ls -q')}")
