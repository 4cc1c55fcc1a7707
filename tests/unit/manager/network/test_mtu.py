"""A network's MTU follows the narrowest path among its nodes, and its subnet avoids their routes."""

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.network.mtu import NetworkMtus
from swarmnet.manager.network.steps import request_encryption
from swarmnet.manager.orchestrator import allocator, scheduler


def narrow(mtu, peer="w2"):
    return {"kind": "CONDITION_KIND_NARROW_PATH", "peer_node_id": f"node-{peer}", "mtu": mtu}


def in_udp(peer="w2"):
    return {"kind": "CONDITION_KIND_ESP_IN_UDP", "peer_node_id": f"node-{peer}"}


def report(state, name, **fields):
    reported = local.capabilities(**{"underlay_mtu": 1500, **fields})
    local.edit(state, types.Node, f"node-{name}", lambda node: node.capabilities.CopyFrom(reported))


class Swarm:
    """An encrypted network with tasks on the workers `on`, and a narrow node w3 that is not on it."""

    def __init__(self, cidr="10.0.1.0/24", on=(1, 2)):
        self.state, self._loop = new_state(), NetworkMtus()
        nodes = (local.node(f"w{each}", each, capabilities={"underlay_mtu": 1500}) for each in on)
        local.fill(self.state, *nodes, local.network("net", cidr), local.service("web", len(on), ["net-net"]))
        local.settle(
            self.state, trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan
        )
        local.put(self.state, local.node("w3", 3, capabilities={"underlay_mtu": 1000}))
        assert self.mtu() == 0

    def mtu(self, at_s=0):
        local.settle(self.state, self._loop.plan, now=local.NOW + at_s)
        return self.state.get(types.Network, "net-net").path_mtu

    def blamed(self, at_s=0):
        self.mtu(at_s)
        return [
            each.removeprefix("node-") for each in self.state.get(types.Network, "net-net").narrow_node_ids
        ]

    def drain(self, name):
        drained = types.AVAILABILITY_DRAIN
        local.edit(
            self.state, types.Node, f"node-{name}", lambda node: setattr(node, "availability", drained)
        )


def test_lanes_count_when_the_mtu_is_lowered():
    swarm = Swarm()
    local.edit(swarm.state, types.Network, "net-net", lambda network: network.lane_indices.extend((7, 8)))
    report(swarm.state, "w1", conditions=[narrow(1000, "w3")])  # makes the loop look again
    assert swarm.mtu() == 0
    report(swarm.state, "w1", underlay_mtu=1400)
    assert swarm.mtu() == 1308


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
        ({"conditions": [narrow(660)]}, 576),
        ({"conditions": [narrow(659)]}, 0),
        ({"underlay_mtu": 576}, 0),
    ],
)
def test_mtu_fits_the_paths_between_the_networks_own_nodes(reported, mtu):
    swarm = Swarm()
    report(swarm.state, "w1", **reported)
    assert swarm.mtu() == mtu


def test_path_too_narrow_for_ipv6_is_ignored():
    swarm = Swarm("fd00:1::/64")
    report(swarm.state, "w1", conditions=[narrow(1280)])
    assert swarm.mtu() == 0


def test_mtu_does_not_follow_a_drained_node_that_stays_on_the_network():
    swarm = Swarm(on=(1, 2, 4))
    report(swarm.state, "w4", underlay_mtu=700)
    report(swarm.state, "w1", conditions=[narrow(700, "w4"), narrow(1400, "w2")])
    assert (swarm.mtu(), swarm.blamed()) == (616, ["w4"])
    swarm.drain("w4")
    assert (swarm.blamed(1), swarm.mtu(60), swarm.mtu(61)) == ([], 616, 1316)


def test_mtu_still_fits_a_down_node_that_keeps_a_task():
    swarm = Swarm(on=(1, 2, 4))
    report(swarm.state, "w4", underlay_mtu=700)
    assert swarm.mtu() == 616
    local.edit(swarm.state, types.Node, "node-w4", lambda node: setattr(node, "state", types.NODE_STATE_DOWN))
    assert (swarm.mtu(1), swarm.mtu(100)) == (616, 616)


def test_workers_learn_that_a_node_is_drained():
    swarm = Swarm()
    assignments, before = Assignments(swarm.state, []), swarm.state.get(types.Node, "node-w2")
    assert not assignments.of(before).base.drained
    swarm.drain("w2")
    after = swarm.state.get(types.Node, "node-w2")
    assert assignments.note([Event(types.Node, before, after)]) == {"node-w1", "node-w2"}
    network = dispatcher.AssignedNetwork.FromString(assignments.of(after).networks["net-net"].encoded())
    assert (assignments.of(after).base.drained, [each.drained for each in network.peers]) == (
        True,
        [False, True],
    )


@pytest.mark.parametrize(
    ("interfaces", "paths", "mtu", "blamed"),
    [
        pytest.param({4: 1363}, ["14", "24"], 1276, ["w4"], id="interface"),
        pytest.param({4: 1364}, [], 1280, [], id="enough for QUIC"),
        pytest.param({2: 1363, 4: 1363}, ["12", "14"], 1276, ["w2", "w4"], id="most interfaces"),
        pytest.param({}, ["14", "41", "24"], 1276, ["w4"], id="all paths of one node"),
        pytest.param({}, ["14"], 1276, ["w1", "w4"], id="one path"),
        pytest.param({}, ["12", "14", "24"], 1276, [], id="VPN behind the interfaces"),
        pytest.param({1: 1280, 2: 1280, 4: 1280}, [], 0, [], id="VPN interfaces"),
        pytest.param({1: 1300, 2: 1280, 4: 1280}, [], 1196, [], id="unequal VPN interfaces"),
    ],
)
def test_nodes_that_lower_the_mtu_below_what_quic_needs_are_named(interfaces, paths, mtu, blamed):
    swarm = Swarm(on=(1, 2, 4))
    for n in (1, 2, 4):
        conditions = [narrow(1363, f"w{to}") for own, to in paths if int(own) == n]
        report(swarm.state, f"w{n}", underlay_mtu=interfaces.get(n, 1500), conditions=conditions)
    assert (swarm.mtu(), swarm.blamed()) == (mtu, blamed)
    local.edit(swarm.state, types.Network, "net-net", lambda network: setattr(network, "mtu", 1000))
    assert swarm.blamed() == []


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


@pytest.mark.parametrize("option", ["mtu", "com.docker.network.driver.mtu"])
async def test_update_changes_and_removes_an_explicit_mtu(option):
    api = make_api(make_swarm(), FakeManagers())
    request = control.CreateNetworkRequest(name="new", subnets=["fd00:1::/64"], options={option: "1400"})
    await api.CreateNetwork(request, NO_CONTEXT)

    async def update(**fields):
        network = await api.UpdateNetwork(control.UpdateNetworkRequest(ref="new", **fields), NO_CONTEXT)
        return network.mtu, dict(network.options)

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


@pytest.mark.parametrize(
    ("conditions", "fits"), [([], 1416), ([in_udp("w1")], 1408), ([in_udp("w1"), narrow(1400, "w1")], 1308)]
)
def test_refusal_to_encrypt_recommends_an_mtu_that_is_then_accepted(conditions, fits):
    state = Swarm().state
    report(state, "w2", conditions=conditions)
    network = types.Network(meta={"id": "net-net"}, mtu=1450)
    with pytest.raises(FailedPrecondition, match=f"at most {fits}"):
        request_encryption(Transaction(state), network, local.NOW)
    network.mtu = fits
    request_encryption(Transaction(state), network, local.NOW)
    assert network.HasField("encrypting")
