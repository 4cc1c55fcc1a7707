"""`swarmnet status` names the hosts, the direction, the port and the fix of each node condition."""

import pytest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor import swarm_health
from swarmnet.core.network.faults.conditions import describe

BLOCKED = {"kind": "CONDITION_KIND_BLOCKED", "peer_node_id": "id1", "peer_address": "192.0.2.1"}


def worker(number, *conditions, state="NODE_STATE_READY"):
    node = {"meta": {"id": f"id{number}"}, "hostname": f"w{number}", "role": "ROLE_WORKER", "state": state}
    return control.NodeView(node=types.Node(**node, capabilities={"conditions": conditions}))


def paths(*nodes):
    swarm = swarm_health.Swarm(control.RaftStatus(leader_id="m1"), nodes=nodes)
    return [each for each in swarm_health.findings(swarm, 0) if each.subject == "paths"]


@pytest.mark.parametrize(
    ("transport", "port", "name"),
    [
        ("VXLAN", 4790, "UDP port 4790"),
        ("ESP", 0, "IP protocol 50 (ESP)"),
        ("GOSSIP", 7946, "TCP and UDP port 7946"),
    ],
)
def test_a_blocked_path_says_what_to_open_where(transport, port, name):
    (finding,) = paths(worker(1), worker(2, BLOCKED | {"transport": f"TRANSPORT_{transport}", "port": port}))
    assert finding.state == "problem"
    assert finding.message.startswith(f"{name} from w1 (192.0.2.1) does not reach w2")
    assert finding.fix.startswith(f"Allow {name} from w1 (192.0.2.1) to w2")


def test_no_firewall_is_blamed_while_either_node_is_down():
    assert not paths(worker(1, state="NODE_STATE_DOWN"), worker(2, BLOCKED))
    assert not paths(worker(1), worker(2, BLOCKED, state="NODE_STATE_DOWN"))


def test_a_peer_from_which_nothing_arrives_may_have_stopped():
    gossip = BLOCKED | {"transport": "TRANSPORT_GOSSIP", "port": 7946}
    stopped = "Check that swarmnet-worker runs on w1"
    assert [each.fix.startswith(stopped) for each in paths(worker(1), worker(2, BLOCKED, gossip))] == [
        True
    ] * 2
    assert not any(stopped in each.fix for each in paths(worker(1), worker(2, gossip)))


def test_a_working_fallback_is_only_a_hint():
    (finding,) = paths(worker(1), worker(2, BLOCKED | {"kind": "CONDITION_KIND_ESP_IN_UDP"}))
    assert finding.label == "hint"


def test_many_similar_conditions_are_counted():
    _, last = paths(worker(1), *(worker(each, BLOCKED) for each in range(2, 9)))
    assert "5 more" in last.message


def test_either_transport_suffices_only_if_both_are_reported_for_one_path():
    esp = BLOCKED | {"transport": "TRANSPORT_ESP"}
    udp = BLOCKED | {"transport": "TRANSPORT_ESP_IN_UDP", "port": 4500}
    either = "Either ESP or UDP port 4500 is enough."
    assert [either in each.fix for each in paths(worker(1), worker(2, esp, udp))] == [True, True]
    assert not any(either in each.fix for each in paths(worker(1), worker(2, esp), worker(3, udp)))


def test_an_mtu_that_does_not_fit_can_be_made_automatic():
    condition = types.NodeCondition(kind="CONDITION_KIND_MTU_TOO_LARGE", network="net", mtu=1450)
    assert "--mtu 0" in describe(condition, "w1").fix


def mtu_findings(*nodes, networks=()):
    swarm = swarm_health.Swarm(control.RaftStatus(leader_id="m1"), nodes=nodes, networks=networks)
    return [each for each in swarm_health.findings(swarm, 0) if each.subject == "MTU"]


def test_host_that_lowers_mtus_below_what_quic_needs_is_named_once():
    networks = [types.Network(name=each, path_mtu=650, narrow_node_ids=["id2"]) for each in ("a", "b")]
    (finding,) = mtu_findings(
        worker(1), worker(2), networks=[*networks, types.Network(name="c", path_mtu=900)]
    )
    assert finding.state == "warning"
    assert finding.message.startswith("the underlay of w2 lowers the MTU of a to 650, b to 650;")


def test_healthy_host_is_not_blamed_for_a_peer_that_cannot_carry_a_network():
    own = {"kind": "CONDITION_KIND_MTU_TOO_LARGE", "network": "net", "subject": "minimum", "mtu": 526}
    healthy = worker(2, BLOCKED | own)
    (finding,) = mtu_findings(worker(1, own), healthy)
    assert finding.message.startswith("the underlay of w1 leaves 526 bytes")
    (finding,) = mtu_findings(worker(1), healthy)
    assert finding.message.startswith("the path from w2 to w1 (192.0.2.1) leaves 526 bytes")


def test_packet_loss_names_the_host_that_the_paths_share():
    loss = BLOCKED | {"kind": "CONDITION_KIND_PACKET_LOSS", "transport": 0}
    (one,) = paths(worker(1), worker(2, loss))
    assert "packet loss from w1" in one.message
    (both,) = paths(worker(1), worker(2, loss), worker(3, loss))
    assert "packet loss between w1 and 2 other hosts" in both.message
