"""A refusal stops what is new, and removes nothing that running tasks have."""

from dataclasses import replace
from itertools import combinations

import pytest
from tests.unit.datapath_cases import desired, network, task

from swarmnet.core.network.datapath.admission import Host, admit, mtu_obstacle
from swarmnet.core.network.datapath.desired import (
    Fallback,
    ForeignNamespace,
    network_name,
    sandbox_name,
    tunnel_name,
)
from swarmnet.core.network.datapath.egress import EGRESS, EgressPool
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.plan import (
    BuildSandbox,
    PutPolicy,
    PutSa,
    RemoveNetwork,
    ResizeNetwork,
    ResizeSandbox,
    plan,
)
from swarmnet.core.network.datapath.repairs import leave_alone

PLAIN = network(1, encrypted=False)
SECRET = replace(network(2), subnets=("10.0.2.0/24", "fd00:2::/64"))
RUNNING = replace(task(1, PLAIN, SECRET), egress=True, in_use=True)
NEW = replace(task(2, PLAIN, SECRET), egress=True)
NAME, NEW_NAME, SECRET_NAME = sandbox_name(RUNNING.id), sandbox_name(NEW.id), network_name(SECRET.id)
STATE = replace(desired(PLAIN, SECRET, sandboxes=(RUNNING,)), encap=True)
POOL = EgressPool(("172.18.0.0/16",), {NAME: "172.18.0.2"})
HOST = Host(1500, POOL)
BUILT = layout(STATE, 1500, POOL)
FAULTS = (
    ("underlay_mtu", 1300),
    ("esp_refusal", "no ESP"),
    ("udp_refusal", "port taken"),
    ("egress_refusal", "no firewall"),
    ("pool", replace(POOL, subnets=())),
)


def outcome(state, host, actual):
    """Return the admission, its layout, and the steps that a worker would execute."""
    admission = admit(state, host, actual)
    wanted = layout(admission.desired, host.underlay_mtu, host.pool)
    return admission, wanted, leave_alone(plan(wanted, actual), wanted, admission.held)[0]


def host_with(faults):
    host = replace(HOST, **dict(faults))
    return host if host.pool.subnets else replace(host, egress_refusal="no subnet")


def test_healthy_host_admits_everything():
    state = replace(STATE, sandboxes=(RUNNING, NEW))
    admission = admit(state, HOST, BUILT)
    assert (admission.desired, admission.errors, admission.held) == (state, {}, {})


@pytest.mark.parametrize("faults", [each for n in range(1, 6) for each in combinations(FAULTS, n)], ids=str)
def test_refusals_stop_a_new_task_and_only_resize_a_running_one(faults):
    admission, _, steps = outcome(replace(STATE, sandboxes=(RUNNING, NEW)), host_with(faults), BUILT)
    assert admission.errors[NEW_NAME]
    assert not admission.lost
    others = [e for e in steps if not isinstance(e, ResizeNetwork | ResizeSandbox)]
    assert {type(each).__name__ for each in others} <= {"BuildEgress", "Balance"}  # both only follow the MTU


@pytest.mark.parametrize("fault", FAULTS[:3], ids=str)
def test_refused_network_is_not_built_but_an_existing_one_follows_its_keys(fault):
    host = host_with([fault])
    admission, wanted, _ = outcome(replace(STATE, sandboxes=(NEW,)), host, Layout())
    assert (list(wanted.networks), wanted.sandboxes) == ([network_name(PLAIN.id)], {})
    assert admission.errors[NEW_NAME] == admission.errors[SECRET_NAME]

    rotated = replace(SECRET, epochs=network(2, phase="switched").epochs)
    admission, _, steps = outcome(replace(STATE, networks=(PLAIN, rotated)), host, BUILT)
    assert admission.errors.keys() == {SECRET_NAME}
    assert {PutSa, PutPolicy} <= set(map(type, steps))


def test_mtu_refusal_says_which_mtu_is_needed():
    state = desired(SECRET, replace(PLAIN, mtu=1450))
    errors = admit(state, replace(HOST, underlay_mtu=1280), Layout()).errors
    assert "leaves 1196 for containers, which need 1280" in errors[SECRET_NAME]
    assert "to 1364 or more" in errors[SECRET_NAME]
    assert "--opt mtu=1230 or less" in errors[network_name(PLAIN.id)]
    assert admit(state, replace(HOST, underlay_mtu=1364), BUILT).errors == {}


@pytest.mark.parametrize(("mtu", "underlay_mtu"), [(0, 1364), (1416, 1500)])
def test_peer_that_asks_for_udp_costs_no_other_peer(mtu, underlay_mtu):
    """The network fits the interface exactly, but not with the 8 bytes that this peer needs."""
    native, behind = SECRET.peers[0], replace(SECRET.peers[1], encap=True)
    state = desired(replace(SECRET, peers=(native, behind), mtu=mtu), sandboxes=(task(2, SECRET),))
    host = replace(HOST, underlay_mtu=underlay_mtu, udp_refusal="port taken")
    admission = admit(state, host, Layout())
    assert admission.desired == state
    assert admission.errors == {tunnel_name(SECRET_NAME, behind.address): "port taken"}


def test_unguarded_network_is_removed_and_its_task_keeps_no_route_for_its_packets():
    unguarded = replace(BUILT, policies={id_: e for id_, e in BUILT.policies.items() if not e.guard})
    admission, wanted, steps = outcome(STATE, replace(HOST, esp_refusal="no ESP"), unguarded)
    assert RemoveNetwork(SECRET_NAME) in steps
    assert [each.network for each in wanted.sandboxes[NAME]] == [network_name(PLAIN.id)]
    assert admission.errors[NAME] == "no ESP"
    assert BuildSandbox(NAME, BUILT.sandboxes[NAME]) in outcome(STATE, HOST, wanted)[2]


def test_deleted_namespace_is_not_recreated_for_a_running_task():
    container = replace(task(3, PLAIN), foreign=ForeignNamespace("/proc/1/ns/net"), in_use=True)
    state = replace(STATE, sandboxes=(RUNNING, NEW, container))
    admission = admit(state, HOST, replace(BUILT, sandboxes={}))
    assert (admission.lost, admission.errors.keys()) == ({RUNNING.id}, {NAME})
    assert admission.desired.sandboxes == (NEW, container)


def test_only_sandboxes_without_a_free_address_are_left_out():
    """Of the 14 addresses, the bridge has the first, and the last is in the open range."""
    closed = [replace(task(slot, PLAIN), egress=True) for slot in range(10, 24)]
    opened = replace(task(24, PLAIN), egress=True, open_egress=True)
    pool = EgressPool(("172.18.0.0/28",), {sandbox_name(closed[-1].id): "172.18.0.9"})
    admission, wanted, _ = outcome(desired(PLAIN, sandboxes=(*closed, opened)), Host(1500, pool), Layout())
    assert list(admission.errors) == [sandbox_name(each.id) for each in closed[11:-1]]
    assert set(wanted.sandboxes) == {sandbox_name(each.id) for each in (*closed[:11], closed[-1], opened)}


def test_running_sandboxes_that_exceed_a_smaller_pool_keep_their_addresses():
    state = desired(PLAIN, sandboxes=tuple(replace(task(n, PLAIN), egress=True) for n in range(10, 24)))
    built = layout(state, 1500, POOL)
    assigned = {name: each[-1].addresses[0].partition("/")[0] for name, each in built.sandboxes.items()}
    admission, _, steps = outcome(state, Host(1500, EgressPool(("172.18.0.0/28",), assigned)), built)
    assert steps == []
    assert "no free address" in admission.errors[next(iter(assigned))] == admission.held[EGRESS]


def test_running_task_that_lost_its_egress_interface_keeps_its_networks():
    built = layout(replace(STATE, sandboxes=(replace(RUNNING, egress=False),)), 1500)
    host = Host(1500, replace(POOL, assigned={}), egress_refusal="no firewall")
    admission, _, steps = outcome(STATE, host, built)
    assert (admission.errors, steps) == ({NAME: "no firewall"}, [])


@pytest.mark.parametrize(
    ("peer", "fits"),
    [({}, 1416), ({"fallback": Fallback.SENDING}, 1408), ({"encap": True}, 1408), ({"path_mtu": 1400}, 1316)],
)
def test_refusal_and_obstacle_name_an_mtu_that_reaches_the_peers(peer, fits):
    wide = replace(SECRET, mtu=1450, peers=(replace(SECRET.peers[0], **peer),))
    assert f"--opt mtu={fits} or less" in admit(desired(wide), HOST, Layout()).errors[SECRET_NAME]
    assert f"an MTU of {fits};" in mtu_obstacle(desired(wide), wide, 1500)
