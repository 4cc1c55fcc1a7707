"""Lanes on a real kernel: their keys and ports, rotation, repair, and the probes that choose them."""

import socket
import struct
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
from tests.kernel.hosts import (
    CURRENT,
    NETWORK,
    PREPARED,
    RETIRED,
    SWITCHED,
    TASK_PORT,
    Lab,
    desired,
    task_id,
    task_ip,
)
from tests.kernel.test_datapath_paths import connected, run
from tests.kernel.test_datapath_probes import ALL_ENCRYPTED, counts, probe
from tests.kernel.test_fallback import answers_ike, charon, esp_of
from tests.kernel.test_path_probes import pair
from tests.kernel.test_path_probes import run as run_probes
from tests.kernel.test_published_ports import publishing

from swarmnet.core.network.datapath.balancing import HostPort

__all__ = ["pair"]
pytestmark = pytest.mark.kernel
INDICES, ALL = (11, 12, 13, 14), 0b1111
PORTS = {4480, 4481, 4482, 4483}
NATIVE = 0
FLOWS = 100
"""They all miss one of four lanes with a probability of 2^-39."""


def with_lanes(wanted, used=ALL):
    (network,) = wanted.networks
    peers = tuple(replace(each, lanes=used) for each in network.peers)
    return replace(wanted, networks=(replace(network, peers=peers, lanes=INDICES),))


def send_flows(one, two, receiver):
    """Send and receive a datagram of each flow, and return (source port, SPI, number, IV) of its packet."""
    with one.lab.capture(one) as frames, ExitStack() as senders:
        for _ in range(FLOWS):
            opened = one.datapath.run_in_sandbox(task_id(one), lambda: socket.socket(type=socket.SOCK_DGRAM))
            senders.enter_context(one.run(opened)).sendto(b"hello", (task_ip(two), TASK_PORT))
            assert receiver.recv(100) == b"hello"
    assert not any(b"hello" in each for each in frames)
    packets = ((frame, esp) for frame in frames if (esp := esp_of(frame)))
    return [(source_port(frame, esp), *struct.unpack_from("!IIQ", esp)) for frame, esp in packets]


def source_port(frame, esp):
    start = len(frame) - len(esp)
    return int.from_bytes(frame[start - 8 : start - 6]) if start in (42, 62) else NATIVE


def ports(sent):
    return {each[0] for each in sent}


@pytest.mark.parametrize("version", [4, 6])
def test_flows_spread_over_lanes_that_have_their_own_keys_and_counters(tmp_path, version):
    with closing(Lab(tmp_path, version)) as lab, connected(lab, with_lanes) as (one, two, (_, receiver)):
        sent = send_flows(one, two, receiver)
        assert {each[:2] for each in sent} == {
            (4480 + n, index << 20 | 0x11) for n, index in enumerate(INDICES)
        }
        for port, count in Counter(each[0] for each in sent).items():
            assert [each[2] for each in sent if each[0] == port] == list(range(1, count + 1))
        assert len({sa.fingerprint for sa, _ in one.datapath._writer.ipsec.sas()}) == 10
        (tunnel,) = two.run(two.datapath.tunnels())[0].tunnels
        assert tunnel.inbound.packets == FLOWS
        assert list(map(counts, probe((one, two)))) == [ALL_ENCRYPTED, ALL_ENCRYPTED]


def test_rotations_restarts_and_changes_of_lanes_lose_nothing_and_repeat_no_number(lab):
    with connected(lab, with_lanes) as (one, two, (_, receiver)):
        sent = []
        for live, used, expected in (
            (CURRENT, 0b0101, {4480, 4482, NATIVE}),
            (PREPARED, ALL, PORTS),
            (SWITCHED, ALL, PORTS),
            (SWITCHED, 0, {NATIVE}),
            (RETIRED, ALL, PORTS),
        ):
            for host, other in ((two, one), (one, two)):
                host.restart()
                report = host.apply(with_lanes(desired(host, other, live=live), used)).networks[NETWORK]
                sent += (latest := send_flows(one, two, receiver))
            assert (ports(latest), {each[1] % 16 for each in latest}) == (expected, {report.sending})
        assert len({each[1:3] for each in sent}) == len(sent) == 10 * FLOWS
        assert one.run(one.datapath.reconcile()).repairs == {}
        one.apply(replace(desired(one, two), networks=(), sandboxes=()))
        assert one.datapath._writer.ipsec.sas() == one.datapath._writer.ipsec.policies() == []


def test_the_route_cache_would_put_all_flows_on_one_lane_and_is_turned_off_again(lab):
    with connected(lab, with_lanes) as (one, two, (_, receiver)):
        run(one, f"nsenter --net={one.datapath.network_namespace(NETWORK)} ip link set vx0 type vxlan tos 0")
        assert len(ports(send_flows(one, two, receiver))) == 1
        assert "route cache" in one.run(one.datapath.reconcile()).repairs[NETWORK]
        assert ports(send_flows(one, two, receiver)) == PORTS


def test_lanes_share_port_4500_with_strongswan(lab):
    with connected(lab, with_lanes) as (one, two, (_, receiver)), charon(two):
        assert answers_ike(two, one)
        assert ports(send_flows(one, two, receiver)) == PORTS


def test_a_published_port_4500_takes_no_lane(lab):
    one, two = lab.host("w1"), lab.host("w2")
    one.apply(with_lanes(publishing(one, two, encrypted=True)))
    wanted = publishing(two, one, HostPort("udp", 4500, 4500), encrypted=True)
    assert two.apply(with_lanes(wanted)).unpublished == {}
    with two.task_socket(task_id(two)) as receiver:
        assert ports(send_flows(one, two, receiver)) == PORTS


def test_probes_choose_the_lanes_and_name_those_that_are_unused(pair):
    one, two = pair(encrypted=True)
    for each in (one, two):
        each.apply(lanes=INDICES)
    run_probes(5, one, two)
    assert (one.peer.lanes, two.peer.lanes, one.conditions) == (ALL, ALL, [])
    one.drop("udp --sport 4481")
    run_probes(12, one, two)
    assert (one.peer.lanes, two.peer.lanes, two.conditions) == (0b1101, ALL, [])
    assert [each.subject for each in one.reports[-1]] == ["blocked\n4481"]
    one.restart()
    assert one.peer.lanes == 0b1101
    two.restart(may_fall_back=False)
    run_probes(5, one, two)
    assert (one.peer.lanes, two.peer.lanes, one.conditions, two.conditions) == (0, 0, ["option"], ["option"])
