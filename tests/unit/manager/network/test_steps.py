"""The leader encrypts a running network, and changes its MTU, only as fast as all its nodes follow."""

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT
from tests.unit.manager.network.steps_swarm import NET, Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import esp_row
from swarmnet.core.compat.wording import NODE_LEFT
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.limits import ROTATION_DEADLINE_S
from swarmnet.manager.network.mtu import NetworkMtus

BOTH = ("w1", "w2")


@pytest.fixture
def swarm():
    return Swarm()


async def reach_retire(swarm):
    await swarm.update(encrypted=True)
    swarm.report(*BOTH)
    assert swarm.look() == "switch"
    swarm.report(*BOTH)
    assert (swarm.look(), swarm.look(1.9), swarm.look(0.2)) == ("switch", "switch", "retire")


async def test_each_phase_waits_for_every_node_without_a_deadline(swarm):
    assert not (await swarm.update(encrypted=True)).encrypted
    for phase in ("prepare", "switch", "retire"):
        swarm.report("w1")
        assert (swarm.look(), swarm.look(2 * ROTATION_DEADLINE_S)) == (phase, phase)
        assert (list(swarm.awaited()), swarm.network.encrypted) == (["w2"], False)
        swarm.new_leader()
        swarm.report(*BOTH)
        swarm.look()
        swarm.look(2)
    network = swarm.network
    assert (network.encrypted, network.port, dict(network.options)) == (True, 20001, {"encrypted": ""})
    events = (await swarm.api.ListEvents(control.EventsRequest(), NO_CONTEXT)).events
    changes = [e.attributes["encryption.new"] for e in events if "encryption.new" in e.attributes]
    assert changes == ["prepare", "switch", "retire", "on"]


@pytest.mark.parametrize(
    ("reported", "reason"),
    [
        ({"heard": []}, "has no probe yet from w1 (192.0.2.1), in IP protocol 50 (ESP) or UDP port 4500"),
        ({"obstacle": "no ESP"}, "cannot encrypt: no ESP"),
        ({"step": 1, "error": "disk full"}, "has not applied this step: disk full"),
    ],
)
async def test_switch_waits_for_probes_and_can_be_cancelled_until_then(swarm, reported, reason):
    await swarm.update(encrypted=True)
    swarm.report("w1")
    swarm.report("w2", **reported)
    assert (swarm.look(), swarm.awaited()) == ("prepare", {"w2": reason})
    await swarm.update(encrypted=False)
    swarm.report(*BOTH)
    assert swarm.look() == "off"
    await swarm.update(encrypted=True)
    assert swarm.look() == "prepare", "the reports are about the cancelled attempt"
    swarm.report(*BOTH)
    assert swarm.look() == "switch"
    with pytest.raises(FailedPrecondition, match="cannot be turned off"):
        await swarm.update(encrypted=False)


async def test_keys_rotate_while_the_switch_waits(swarm):
    await swarm.update(encrypted=True)
    await swarm.api.RotateKeys(control.RotateKeysRequest(ref="net"), NO_CONTEXT)
    swarm.look()
    swarm.report(*BOTH, heard=[], installed=[1, 2], sending=2)
    swarm.look()
    assert swarm.look(60) == "prepare"
    assert [each.number for each in swarm.state.get(types.KeyScope, NET).epochs] == [2]


@pytest.mark.parametrize("end", ["catches up", "returns without tasks", "is removed", "leaves"])
async def test_network_is_not_encrypted_while_a_worker_may_have_missed_it(swarm, end):
    await reach_retire(swarm)
    swarm.change_node("w2", state=types.NODE_STATE_DOWN)
    local.report(swarm.state, "w2", types.TASK_STATE_ORPHANED)
    swarm.report("w1")
    assert (swarm.look(), swarm.look(1e5)) == ("incomplete", "incomplete")
    assert swarm.awaited() == {"w2": "is down, and may still send plaintext"}
    with pytest.raises(FailedPrecondition, match="not encrypted yet"):
        await swarm.api.VerifyEncryption(control.VerifyEncryptionRequest(network="net"), NO_CONTEXT)
    if end == "is removed":
        local.remove(swarm.state, types.Node, "node-w2")
    elif end == "leaves":
        swarm.acks.forget("node-w2")
        swarm.change_node("w2", message=NODE_LEFT)
    else:
        swarm.acks.forget("node-w2")
        swarm.change_node("w2", state=types.NODE_STATE_READY)
        assert swarm.look(2) == "incomplete"
        swarm.report("w2", on_network=end == "catches up")
    assert swarm.look(2) == "on"


@pytest.mark.parametrize(
    ("capabilities", "mtu", "message"),
    [
        (local.capabilities(esp_row("it lacks esp4\nLoad it.")), None, "w2 is on it, and it lacks esp4"),
        (local.capabilities(underlay_mtu=640), None, "MTU of 556, but they need 576"),
        (local.capabilities(underlay_mtu=1500), 1450, "MTU of 1416, but the network sets 1450"),
    ],
)
async def test_request_changes_nothing_unless_every_node_can_encrypt(swarm, capabilities, mtu, message):
    local.edit(swarm.state, types.Node, "node-w2", lambda node: node.capabilities.CopyFrom(capabilities))
    before = swarm.state.index
    with pytest.raises(FailedPrecondition, match=message):
        await swarm.update(encrypted=True, mtu=mtu)
    assert swarm.state.index == before


async def test_network_without_tasks_needs_an_mtu_that_fits_some_worker(swarm):
    for each in BOTH:
        local.report(swarm.state, each, types.TASK_STATE_SHUTDOWN)
    with pytest.raises(FailedPrecondition, match="MTU of 1416, but the network sets 1450"):
        await swarm.update(encrypted=True, mtu=1450)
    swarm.change_node("w2", capabilities={"underlay_mtu": 9000})
    assert (await swarm.update(encrypted=True, mtu=1450)).HasField("encrypting")


def test_worker_that_has_switched_makes_a_restored_network_follow(swarm):
    assert swarm.look() == "off"
    swarm.report("w1", switched=True)
    assert swarm.look() == "prepare"


async def test_former_mtus_stay_until_all_nodes_have_the_new_one_or_the_deadline(swarm):
    def former(after_s=0):
        swarm.look(after_s)
        return [(each.mtu, each.path_mtu) for each in swarm.network.former_mtus]

    await swarm.update(mtu=1300)
    swarm.report(*BOTH)
    await swarm.update(mtu=1200)
    assert (former(), former(10)) == ([(0, 0), (1300, 0)],) * 2
    swarm.report(*BOTH)
    assert (len(former()), len(former(1.9)), former(0.2)) == (2, 2, [])
    swarm.change_node("w2", capabilities={"underlay_mtu": 1400})
    local.settle(swarm.state, NetworkMtus().plan, now=swarm.now)
    assert (former(), former(ROTATION_DEADLINE_S - 1), former(2)) == ([(1200, 0)], [(1200, 0)], [])


def test_peer_with_esp_in_udp_lowers_the_mtu_through_the_managers(swarm):
    local.edit(swarm.state, types.Network, NET, lambda network: setattr(network, "encrypted", True))
    swarm.change_node("w2", data_path_udp=True)
    local.settle(swarm.state, NetworkMtus().plan)
    assert (swarm.network.path_mtu, len(swarm.network.former_mtus)) == (1408, 1)
