"""`network update --mtu` checks the range, and warns about an MTU that does not fit."""

import pytest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types


@pytest.mark.parametrize("mtu", ["-1", "575", "65001"])
def test_the_range_is_stated(host, mtu):
    manager = host.manager()
    result = host.swarmnet("network", "update", "--mtu", mtu, "net")
    assert (result.status, manager.requests["UpdateNetwork"]) == (1, [])
    assert "576 to 65000, or 0" in result.err


@pytest.mark.parametrize(("mtu", "warns"), [(0, False), (1450, False), (1451, True), (9000, True)])
def test_an_mtu_too_large_for_an_interface_gets_a_warning(host, mtu, warns):
    nodes = [
        types.Node(meta={"id": "m1"}, hostname="m1", state="NODE_STATE_READY"),
        types.Node(
            meta={"id": "w1"}, hostname="w1", state="NODE_STATE_READY", capabilities={"underlay_mtu": 1500}
        ),
        types.Node(
            meta={"id": "w2"}, hostname="w2", state="NODE_STATE_DOWN", capabilities={"underlay_mtu": 1300}
        ),
    ]
    manager = host.manager()
    manager.answers["UpdateNetwork"] = [types.Network(name="net", mtu=mtu)]
    manager.answers["ListNodes"] = [control.ListNodesResponse(nodes=[{"node": each} for each in nodes])]
    result = host.swarmnet("network", "update", "--mtu", str(mtu), "net")
    assert (result.status, bool(result.err)) == (0, warns)
    assert ("does not fit on w1; 1450 would" in result.err) == warns


IN_UDP = {"kind": "CONDITION_KIND_ESP_IN_UDP", "peer_node_id": "w2"}


@pytest.mark.parametrize(
    ("conditions", "address", "fits"),
    [
        ([], "192.0.2.1", 1416),
        ([IN_UDP], "192.0.2.1", 1408),
        ([IN_UDP], "2001:db8::1", 1388),
        (
            [IN_UDP, {"kind": "CONDITION_KIND_NARROW_PATH", "peer_node_id": "w2", "mtu": 1400}],
            "192.0.2.1",
            1308,
        ),
        ([{"kind": "CONDITION_KIND_NARROW_PATH", "peer_node_id": "w2", "mtu": 600}], "192.0.2.1", 1416),
    ],
)
def test_the_recommended_mtu_fits_the_fallback_and_the_paths(host, conditions, address, fits):
    reports = {"w1": {"underlay_mtu": 1500, "conditions": conditions}, "w2": {"underlay_mtu": 1500}}
    nodes = [
        types.Node(meta={"id": name}, hostname=name, data_path_address=address, capabilities=report)
        for name, report in reports.items()
    ]
    manager = host.manager()
    manager.answers["UpdateNetwork"] = [types.Network(name="net", mtu=1450, encrypted=True)]
    manager.answers["ListNodes"] = [control.ListNodesResponse(nodes=[{"node": each} for each in nodes])]
    assert f"; {fits} would" in host.swarmnet("network", "update", "--mtu", "1450", "net").err
