"""Running tasks keep their traffic while their worker refuses a network or a peer, also across a restart."""

import json
import socket
import subprocess
from dataclasses import replace
from ipaddress import IPv6Network

import pytest
from tests.kernel.hosts import NETWORK, SWITCHED, desired, exchange, task_id, task_ip

from swarmnet.core.errors import NotSupportedHere
from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.desired import Fallback
from swarmnet.core.network.endpoints import paired_ipv6
from swarmnet.worker.network.firewall import firewall


def run(host, command):
    host.here(lambda: subprocess.run(command.split(), check=True))


def with_network(state, **changes):
    return replace(state, networks=(replace(state.networks[0], **changes),))


def test_task_keeps_its_interfaces_while_the_hosts_mtu_is_too_small(lab):
    one, two = lab.host("w1"), lab.host("w2")
    two.apply(desired(two, one, encrypted=False))
    one.apply(desired(one, two, encrypted=False))
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        run(one, "ip link set eth0 mtu 600")
        for _ in range(2):
            report = one.apply(desired(one, two, encrypted=False, slots=2))
            assert "leaves 550 for containers" in report.networks[NETWORK].error
            assert list(report.sandboxes) == [task_id(one, 2)]
            assert exchange(a, b, task_ip(two)) == b"hello back"
            one.restart()
        run(one, "ip link set eth0 mtu 1500")
        assert one.apply(desired(one, two, encrypted=False, slots=2)).sandboxes == {}
        a.sendto(bytes(1422), (task_ip(two), b.getsockname()[1]))
        assert len(b.recv(2000)) == 1422


def with_egress(state, *, ipv6):
    """Return the state with egress for its tasks, and with a second, IPv6 subnet if asked."""
    tasks = [replace(each, egress=True) for each in state.sandboxes]
    if ipv6:
        state = with_network(state, subnets=("10.0.1.0/24", "fd00:1::/64"))
        for at, task in enumerate(tasks):
            (end,) = task.endpoints
            address = paired_ipv6(end.addresses[0].partition("/")[0], IPv6Network("fd00:1::/64"))
            tasks[at] = replace(task, endpoints=(replace(end, addresses=(*end.addresses, f"{address}/64")),))
    return replace(state, sandboxes=tuple(tasks))


@pytest.mark.parametrize("ipv6", [False, True])
def test_host_mtu_passes_the_ipv6_minimum_in_both_directions(lab, ipv6):
    """Below 1280, the kernel removes IPv6 and its sysctls from a link. Above, it restores their defaults."""
    host = lab.host("w1")

    def indices():
        namespace = f"--net={host.datapath.sandbox_namespace(task_id(host))}"
        links = subprocess.check_output(["nsenter", namespace, "ip", "-j", "link"])
        return [each["ifindex"] for each in json.loads(links)]

    assert host.apply(with_egress(desired(host, encrypted=False), ipv6=ipv6)).sandboxes == {}
    before = indices()
    for mtu in 1200, 1500:
        run(host, f"ip link set eth0 mtu {mtu}")
        report = host.apply(with_egress(desired(host, encrypted=False, slots=2), ipv6=ipv6))
        assert list(report.sandboxes) == ([task_id(host, 2)] if ipv6 and mtu < 1280 else [])
        assert host.run(host.datapath.reconcile()).repairs == {}
        assert indices() == before


def test_unmounted_namespace_is_not_recreated_by_a_change_of_its_network(lab):
    host = lab.host("w1")
    state = desired(host, encrypted=False)
    host.apply(state)
    state = replace(state, sandboxes=(replace(state.sandboxes[0], in_use=True),))
    with host.task_socket(task_id(host)):
        subprocess.run(["umount", "-l", host.datapath.sandbox_namespace(task_id(host))], check=True)
        host.apply(with_network(state, mtu=1400))
        assert host.apply(with_network(state, mtu=1400)).lost == {task_id(host)}


@pytest.mark.kernel
@pytest.mark.parametrize("fallback", [Fallback.NONE, Fallback.SENDING])
def test_taken_udp_port_costs_only_the_peer_that_needs_it(lab, fallback):
    one, two, three = lab.host("w1"), lab.host("w2"), lab.bare("w3")
    ours, theirs = desired(one, two, three), desired(two, one)
    other, behind_nat = ours.networks[0].peers
    two.apply(with_network(theirs, peers=(replace(theirs.networks[0].peers[0], fallback=fallback),)))
    with one.here(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as ike:
        ike.bind(("", ESP_IN_UDP_PORT))
        ours = with_network(ours, peers=(replace(other, fallback=fallback), replace(behind_nat, encap=True)))
        report = one.apply(ours).networks[NETWORK]
        assert (report.error, report.sending) == ("", 1)
        ((peer, reason),) = report.unserved.items()
        assert (peer.node_id, f"UDP port {ESP_IN_UDP_PORT} of {one.address}" in reason) == ("w3", True)
        with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
            assert exchange(a, b, task_ip(two)) == b"hello back"
    assert one.run(one.datapath.reconcile()).networks[NETWORK].unserved == {}


@pytest.mark.kernel
@pytest.mark.parametrize("is_guarded", [True, False])
def test_restart_without_a_firewall_keeps_or_reconnects_the_task(lab, monkeypatch, is_guarded):
    async def refuse(**_):
        raise NotSupportedHere("no firewall")

    one, two = lab.host("w1"), lab.host("w2")
    one.apply(desired(one, two))
    two.apply(desired(two, one))
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        if not is_guarded:
            run(one, "ip xfrm policy flush")
        with monkeypatch.context() as patch:
            patch.setattr(firewall, "install_guard", refuse)
            one.restart()
        two.apply(desired(two, one, live=SWITCHED))
        report = one.apply(desired(one, two, live=SWITCHED))
        assert "no firewall" in report.networks[NETWORK].error
        assert report.disconnected == (set() if is_guarded else {task_id(one)})
        if is_guarded:
            assert exchange(a, b, task_ip(two)) == b"hello back"
        else:
            with pytest.raises(OSError, match="unreachable"):
                a.sendto(b"plaintext", (task_ip(two), 9))
        one.start()
        assert one.apply(desired(one, two, live=SWITCHED)).networks[NETWORK].error == ""
        assert exchange(a, b, task_ip(two)) == b"hello back"
