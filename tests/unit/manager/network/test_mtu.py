"""A network's MTU follows the narrowest path among its nodes, and its subnet avoids their routes."""

from __future__ import annotations

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_3, V0_4
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.schema import new_state
from swarmnet.manager.network.mtu import NetworkMtus
from swarmnet.manager.orchestrator import allocator, scheduler
from swarmnet.manager.orchestrator.orchestrator import Orchestrator


def narrow(mtu, peer="w2"):
    return {"kind": "CONDITION_KIND_NARROW_PATH", "peer_node_id": f"node-{peer}", "mtu": mtu}


def in_udp(peer="w2"):
    return {"kind": "CONDITION_KIND_ESP_IN_UDP", "peer_node_id": f"node-{peer}"}


def report(state, name, **fields):
    reported = types.NodeCapabilities(**{"underlay_mtu": 1500, **fields})
    local.edit(state, types.Node, f"node-{name}", lambda node: node.capabilities.CopyFrom(reported))


class Swarm:
    """An encrypted network with tasks on w1 and w2, and a narrow node w3 that is not on it."""

    def __init__(self, cidr="10.0.1.0/24", version=V0_4):
        self.state, self._loop = new_state(), NetworkMtus()
        nodes = (local.node(f"w{each}", each, capabilities={"underlay_mtu": 1500}) for each in (1, 2))
        local.fill(self.state, *nodes, local.network("net", cidr), local.service("web", 2, ["net-net"]))
        local.settle(self.state, Orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
        local.put(self.state, local.node("w3", 3, capabilities={"underlay_mtu": 1000}))
        local.set_version(self.state, version)
        assert self.mtu() == 0

    def mtu(self, at_s=0):
        local.settle(self.state, self._loop.plan, now=local.NOW + at_s)
        return self.state.get(types.Network, "net-net").path_mtu


@pytest.mark.parametrize(
    ("reported", "mtu"),
    [
        ({"underlay_mtu": 1400}, 1316),
        ({"underlay_mtu": 9000}, 1416),
        ({"underlay_mtu": 0}, 0),
        ({"conditions": [narrow(1300)]}, 1216),
        ({"conditions": [in_udp()]}, 1408),
        ({"conditions": [narrow(1300), in_udp()]}, 1208),
        ({"conditions": [narrow(1000, "w3"), in_udp("w3")]}, 0),
        ({"conditions": [in_udp(each) for each in range(32)]}, 1408),
        ({"conditions": [narrow(1)]}, 576),
    ],
)
def test_mtu_fits_the_paths_between_the_networks_own_nodes(reported, mtu):
    swarm = Swarm()
    report(swarm.state, "w1", **reported)
    assert swarm.mtu() == mtu


def test_mtu_with_ipv6_stays_at_1280():
    swarm = Swarm("fd00:1::/64")
    report(swarm.state, "w1", conditions=[narrow(1280)])
    assert swarm.mtu() == 1280


def test_mtu_rises_only_after_a_quiet_minute():
    swarm, seen = Swarm(), []
    for at_s, underlay in (0, 1400), (1, 1500), (50, 1400), (51, 1500), (110, 1500):
        report(swarm.state, "w1", underlay_mtu=underlay)
        seen.append(swarm.mtu(at_s))
    assert (set(seen), swarm.mtu(111)) == ({1316}, 0)


def test_mtu_rises_after_the_narrow_node_has_left():
    swarm = Swarm()
    report(swarm.state, "w1", underlay_mtu=1400)
    assert swarm.mtu() == 1316
    (task,) = (each for each in local.tasks(swarm.state) if each.node_id == "node-w1")
    local.remove(swarm.state, types.Task, task.meta.id)
    assert (swarm.mtu(1), swarm.mtu(61)) == (1316, 0)


def test_mtu_is_set_once_all_nodes_can_follow():
    swarm = Swarm(version=V0_3)
    report(swarm.state, "w1", underlay_mtu=1400)
    assert swarm.mtu() == 0
    local.set_version(swarm.state, V0_4)
    assert swarm.mtu() == 1316


@pytest.mark.parametrize("option", ["mtu", "com.docker.network.driver.mtu"])
async def test_update_changes_and_removes_an_explicit_mtu(option):
    api = make_api(store := make_swarm(), FakeManagers())
    request = control.CreateNetworkRequest(name="new", subnets=["fd00:1::/64"], options={option: "1400"})
    await api.CreateNetwork(request, NO_CONTEXT)

    async def update(**fields):
        network = await api.UpdateNetwork(control.UpdateNetworkRequest(ref="new", **fields), NO_CONTEXT)
        return network.mtu, dict(network.options)

    local.set_version(store.state, V0_3)
    with pytest.raises(FailedPrecondition, match=r"needs release 0\.4"):
        await update(mtu=1300)
    local.set_version(store.state, V0_4)
    for bad in (1279, 65001):
        with pytest.raises(InvalidArgument):
            await update(mtu=bad, policy="learn")
    assert await update(mtu=1300) == (1300, {option: "1300"})
    assert await update(policy="learn") == (1300, {option: "1300", "policy": "learn"})
    assert await update(mtu=0) == (0, {"policy": "learn"})


@pytest.mark.parametrize(
    ("routes", "subnet"),
    [
        (["10.0.0.0/16", "10.1.0.7/32"], "10.1.1.0/24"),
        (["10.0.0.0/8", "10.0.0.0/16"], "10.1.0.0/24"),
        (["0.0.0.0/1", "nonsense", "10.0.0.1/8", "fd00::/16"], "10.0.0.0/24"),
    ],
)
async def test_automatic_subnet_avoids_the_current_routes(routes, subnet):
    api = make_api(store := make_swarm(), FakeManagers())
    report(store.state, "w2", routes=["10.0.0.0/12", "10.0.0.0/16", "10.0.0.0/24"])
    report(store.state, "w1", routes=routes)
    report(store.state, "w2")
    await api.CreateNetwork(control.CreateNetworkRequest(name="new"), NO_CONTEXT)
    assert (await api.GetNetwork(control.GetRequest(ref="new"), NO_CONTEXT)).subnets[0].cidr == subnet


async def test_automatic_subnet_avoids_a_managers_address():
    api = make_api(store := make_swarm(), FakeManagers())
    local.edit(store.state, types.Node, "node-m2", lambda node: setattr(node, "address", "10.0.0.5:2377"))
    await api.CreateNetwork(control.CreateNetworkRequest(name="new"), NO_CONTEXT)
    assert (await api.GetNetwork(control.GetRequest(ref="new"), NO_CONTEXT)).subnets[0].cidr == "10.0.3.0/24"
