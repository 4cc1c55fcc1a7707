"""A worker fits its networks to its paths, and reports the MTUs and subnets that do not fit."""

from dataclasses import replace

import pytest
from tests.unit.datapath_cases import desired, network

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import CreateNetworkRequest
from swarmnet.api.v1.shared_pb2 import SharedNetworks
from swarmnet.core.network.addressing.host_routes import select_routes
from swarmnet.core.network.datapath.desired import Fallback
from swarmnet.core.network.datapath.mtu import network_mtu
from swarmnet.core.network.kvstore.changes import with_network
from swarmnet.worker.network.underlay_watch import UnderlayWatch


async def conditions(net, routes=(), **fields):
    found = []
    watch = UnderlayWatch("", found.extend, list, lambda: None, lambda _: (1500, list(routes)))
    await watch.refresh()
    subnets = [{"cidr": each} for each in net.subnets]
    watch.check(desired(net), {net.id: types.Network(name="net", subnets=subnets, **fields)})
    return found


@pytest.mark.parametrize(
    ("settings", "path", "used", "advised"),
    [
        ({}, {"path_mtu": 1400}, 1316, []),
        ({}, {"fallback": Fallback.READY}, 1416, []),
        ({}, {"fallback": Fallback.SENDING}, 1408, []),
        ({"path_mtu": 1300}, {"path_mtu": 1400}, 1300, []),
        ({"path_mtu": 9000}, {}, 1416, []),
        ({"mtu": 1416}, {}, 1416, []),
        ({"mtu": 1416}, {"fallback": Fallback.SENDING}, 1416, [1408]),
        ({"mtu": 1400, "path_mtu": 1300}, {"path_mtu": 1400}, 1400, [1300]),
        ({"subnets": ("fd00:1::/64",)}, {"path_mtu": 1280}, 1416, [1196]),
        ({}, {"path_mtu": 660}, 576, []),
        ({}, {"path_mtu": 659}, 1416, [572]),
    ],
)
async def test_mtu_follows_the_paths_or_is_reported(settings, path, used, advised):
    net = network(peers=(2, 3))
    net = replace(net, peers=(replace(net.peers[0], **path), net.peers[1]), **settings)
    assert network_mtu(desired(net), net, 1500) == used
    assert [each.mtu for each in await conditions(net)] == advised


async def test_path_that_cannot_carry_the_network_is_reported_with_its_peer():
    net = network(peers=(2, 3))
    peers = tuple(replace(each, path_mtu=mtu) for each, mtu in zip(net.peers, (1400, 576), strict=True))
    net = replace(net, peers=peers)
    assert network_mtu(desired(net), net, 1500) == 1316
    assert [each.peer_node_id for each in await conditions(net)] == [peers[1].node_id]


async def test_hidden_route_is_reported_unless_the_network_is_internal():
    (found,) = await conditions(network(), ["10.0.0.0/16", "10.9.0.0/16"])
    assert (found.kind, found.subject) == (types.CONDITION_KIND_ROUTE_OVERLAP, "10.0.0.0/16")
    assert not await conditions(network(), ["10.0.0.0/16"], internal=True)


@pytest.mark.parametrize("wider_routes", [0, 100])
async def test_operators_get_one_event_for_a_hidden_route(wider_routes):
    routes = ["10.0.1.0/25", *(f"10.{each + 1}.0.0/16" for each in range(wider_routes))]
    found, notices = [], []
    watch = UnderlayWatch("", found.extend, notices.extend, lambda: None, lambda _: (1500, routes))
    subnets = [{"cidr": "10.0.1.0/24"}]
    assigned = {"net": types.Network(name="backend", subnets=subnets)}
    for networks in ({"inner": types.Network(subnets=subnets, internal=True)}, assigned, {}, assigned):
        watch.check(desired(), networks)
        await watch.refresh()
        watch.check(desired(), networks)
    (notice,) = notices
    assert (notice.action, notice.network_id) == ("path", "net")
    assert "subnet 10.0.1.0/24 of network backend overlaps 10.0.1.0/25" in notice.reason
    assert {(each.network, each.subject) for each in found} == {("backend", "10.0.1.0/25")}


def test_subnet_in_a_cluster_store_avoids_the_hosts_routes():
    stored = with_network(
        SharedNetworks(), CreateNetworkRequest(name="net"), "id", [], 0, routes=["10.0.0.0/16"]
    )
    assert stored.networks[0].subnets[0].cidr == "10.1.0.0/24"


def test_reported_routes_are_bounded_and_private_ones_come_first():
    noise = ["0.0.0.0/1", "127.0.0.0/8", "fe80::1/128", "ff00::/8", "10.0.0.255/32"]
    public = [f"1.{each // 256}.{each % 256}.0/24" for each in range(5000)]
    private = ["10.0.0.0/8", "10.0.0.0/24", "192.168.0.1/32"]
    assert select_routes(noise + private) == private
    selected = select_routes(public + private)
    assert (selected[:3], len(selected)) == (private, 64)
