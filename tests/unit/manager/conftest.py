import pytest
from tests.unit.manager.wired_swarm import wired_swarm


@pytest.fixture(scope="module")
async def wired(tmp_path_factory):
    async with wired_swarm(tmp_path_factory.mktemp("wired")) as swarm:
        yield swarm
