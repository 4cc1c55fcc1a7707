"""The egress subnet after a reboot, at which the worker starts before Docker has restored its bridges."""

from unittest.mock import AsyncMock

import pytest

from swarmnet.core.network.datapath.desired import Desired, DesiredSandbox
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.nat import egress_gateway
from swarmnet.worker.network.nat.egress_gateway import EgressGateway, HostState

GATEWAY_BRIDGE, NEXT = "172.18.0.0/16", "172.19.0.0/16"


@pytest.fixture
def boot(monkeypatch, tmp_path):
    """Return a function that starts a task on a host with these routes, and gives its egress subnet."""
    monkeypatch.setattr(firewall, "_run", AsyncMock(return_value=""))
    monkeypatch.setattr(egress_gateway.reply_routes, "update", lambda _: {})

    async def run(*routes, leaves=False):
        host = AsyncMock(return_value=HostState((), set(routes), ()))
        gateway = EgressGateway([], host, tmp_path / "run", tmp_path)
        await gateway.open(None, store=())
        await gateway.update(
            Desired("n", 1, "192.0.2.1", sandboxes=(DesiredSandbox("s", (), egress=True),)), None
        )
        if leaves:
            await gateway.remove()
        await gateway.close()
        return gateway.subnets[0]

    return run


async def test_subnet_of_a_bridge_that_docker_has_yet_to_restore_is_not_taken(boot):
    assert await boot(GATEWAY_BRIDGE) == NEXT
    assert await boot() == NEXT


async def test_last_subnet_gives_way_to_a_route(boot):
    await boot(GATEWAY_BRIDGE)
    assert await boot(NEXT) == GATEWAY_BRIDGE


async def test_damaged_record_is_replaced_and_leaving_erases_it(boot, tmp_path):
    (tmp_path / "egress-subnets").write_bytes(b"\xff\0")
    assert await boot(GATEWAY_BRIDGE) == NEXT
    await boot(leaves=True)
    assert list(tmp_path.iterdir()) == []
