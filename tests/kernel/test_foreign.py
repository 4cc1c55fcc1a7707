"""Interfaces in another runtime's namespace: they come and go singly, and the inside is the container's."""

import json
import socket
import subprocess
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import pytest
from tests.kernel.hosts import TASK_PORT, Lab, desired, exchange
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import (
    DesiredSandbox,
    ForeignNamespace,
    LocalEndpoint,
    StoreServer,
)
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network.firewall import libnftables, xtables
from swarmnet.worker.network.overlay.foreign import create_spare
from swarmnet.worker.network.report import Report

SUBNETS: Final = {"front": ("10.0.1.0/24",), "back": ("10.0.2.0/24", "fd00:2::/64")}


def endpoint(network: str, number: int, interface: str = "") -> LocalEndpoint:
    ip = SUBNETS[network][0].replace("0/24", str(number))
    addresses = (f"{ip}/24", f"fd00:2::a00:20{number}/64")[: len(SUBNETS[network])]
    return LocalEndpoint(
        network, addresses, mac_of(ip), id=f"{network}{number}", interface=interface, is_spare=not interface
    )


FRONT, BACK = endpoint("front", 5, "eth0"), endpoint("back", 5, "net1")


class Box:
    """A container on a host that also has a task, with the addresses .9, on all of its networks."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.host = lab, lab.host("w1")
        self.networks, self.mtu = list(SUBNETS), 0
        self.task_ports: tuple[HostPort, ...] = ()
        self.has_resolver_aliases = False
        self.store: tuple[StoreServer, ...] = ()
        self.start("box")

    def start(self, name: str) -> None:
        self.name, self.path = name, self.lab.namespaces.path(name)
        self.lab.namespaces.create(name)
        self.sh("echo 0 > /proc/sys/net/ipv6/conf/default/disable_ipv6")

    def apply(self, *endpoints: LocalEndpoint, egress: bool = True, **options: Any) -> Report:
        base = desired(self.host, encrypted=False)
        networks = tuple(
            replace(base.networks[0], id=id_, vni=vni, subnets=SUBNETS[id_], mtu=self.mtu)
            for vni, id_ in enumerate(SUBNETS, 5000)
            if id_ in self.networks
        )
        own = tuple(endpoint(each, 9) for each in self.networks)
        task = DesiredSandbox("task", own, bool(self.task_ports), host_ports=self.task_ports)
        box = DesiredSandbox(
            "box",
            endpoints,
            egress,
            foreign=ForeignNamespace(
                str(self.path), has_resolver_aliases=self.has_resolver_aliases, has_gateway_bridge=not egress
            ),
            **options,
        )
        sandboxes = (task, box) if endpoints else (task,)
        report = self.host.apply(replace(base, networks=networks, sandboxes=sandboxes, store=self.store))
        assert report.sandboxes == {}
        return report

    def sh(self, script: str, where: str = "") -> str:
        with self.lab.namespaces.entered(where or self.name):
            return subprocess.check_output(["sh", "-ec", script], text=True)

    def links(self, field: str = "ifindex") -> dict[str, int]:
        return {
            each["ifname"]: each[field] for each in json.loads(self.sh("ip -j link show type veth")) if each
        }

    def way_to(self, destination: str) -> str:
        found = self.sh(f"ip -j route get {destination} || true")
        return json.loads(found)[0]["dev"] if found else ""

    def add_own_network(self) -> None:
        self.sh("""ip link add own type veth peer name far; ip link set own up; ip link set far up
            ip addr add 192.168.77.2/24 dev own; ip addr add fd77::2/64 dev own nodad
            ip route add default via 192.168.77.1 metric 100; ip route add default via fd77::1""")

    def reaches(self, ip: str) -> bool:
        family, open_ = socket.AF_INET6 if ":" in ip else socket.AF_INET, self.host.task_socket
        with open_("box", family=family) as one, open_("task", family=family) as other:
            return exchange(one, other, ip) == b"hello back"

    def repairs(self) -> dict[str, str]:
        return dict(self.host.run(self.host.datapath.reconcile()).repairs)


@pytest.fixture
def box(lab: Lab) -> Box:
    return Box(lab)


def test_networks_are_joined_and_left_singly(box: Box) -> None:
    rules = box.sh("ip rule; ip -6 rule")
    box.apply(FRONT)
    first = box.links()
    box.apply(FRONT, BACK)
    both = box.links()
    assert (both["net1"], "net1") in box.host.run(
        box.host.datapath.run_in_sandbox(BACK.id, socket.if_nameindex)
    )
    assert both == first | {"net1": both["net1"]}
    assert all(map(box.reaches, ("10.0.1.9", "10.0.2.9", "fd00:2::a00:209")))
    assert box.way_to("2001:db8::1") == "egress0"
    assert box.repairs() == {}
    box.apply(FRONT)
    assert (box.links(), box.way_to("2001:db8::1")) == (first, "")
    box.apply()
    assert (box.links(), box.sh("ip rule; ip -6 rule")) == ({}, rules)


def test_only_the_hosts_side_is_repaired(box: Box) -> None:
    box.apply(FRONT)
    box.sh("ip addr add 192.0.2.7/32 dev eth0; ip route del default; ip link set eth0 mtu 1400")
    inside = box.sh("ip -4 -o addr; ip route")
    box.host.restart()
    box.apply(FRONT)
    assert box.repairs() == {}
    network = box.host.datapath.network_namespace("front")
    box.sh(f"ip link set t-box nomaster; nsenter --net={network} ip link del br0", "w1")
    assert "container reconnected" in box.repairs()[""]
    assert box.sh("ip -4 -o addr; ip route") == inside
    assert box.reaches("10.0.1.9")
    assert box.repairs() == {}


def test_mtu_follows_the_network_up_to_the_containers_choice(box: Box) -> None:
    box.apply(FRONT, BACK, egress=False)
    box.sh("ip link set eth0 mtu 1400")
    for box.mtu, tuned in ((1420, 1400), (1300, 1300), (1450, 1400)):
        box.apply(FRONT, BACK, egress=False)
        assert box.links("mtu") == {"eth0": tuned, "net1": box.mtu}


def test_interface_outlasts_its_network(box: Box) -> None:
    box.apply(FRONT, BACK)
    links = box.links()
    box.networks = ["front"]
    box.apply(FRONT, BACK, egress=False)
    assert not box.host.datapath.network_namespace("back").exists()
    assert box.reaches("10.0.1.9")
    assert box.repairs() == {}
    box.host.restart()
    box.networks = ["front", "back"]
    box.apply(FRONT, unplugged=(BACK,))
    assert "NO-CARRIER" in box.sh("ip link show net1")
    box.apply(FRONT, BACK)
    assert box.links() == links
    assert all(map(box.reaches, ("10.0.2.9", "fd00:2::a00:209")))
    assert box.repairs() == {}


@pytest.mark.parametrize("runtime_is_first", [True, False])
def test_runtimes_default_route_carries_all_but_the_overlay(box: Box, runtime_is_first: bool) -> None:
    if not runtime_is_first:
        box.apply(BACK)
    box.add_own_network()
    box.apply(BACK)
    assert box.way_to("192.0.2.1") == box.way_to("2001:db8::1") == "own"
    assert box.way_to("192.0.2.1 from 10.0.2.5") == ""
    box.sh("ip link del net1")
    assert box.way_to("10.0.2.9") == box.way_to("fd00:2::a00:209") == ""
    box.sh("ip link del own")
    assert box.way_to("192.0.2.1") == box.way_to("2001:db8::1") == "egress0"


def test_published_ports_answer_beside_another_default_route(box: Box) -> None:
    box.add_own_network()
    ports = HostPort("tcp", 8080, TASK_PORT), HostPort("udp", TASK_PORT, TASK_PORT)
    assert box.apply(FRONT, host_ports=ports).unpublished == {}
    box.task_ports = ports
    assert box.apply(FRONT, host_ports=ports).unpublished.keys() == {"task"}
    outside = box.lab.bare("client")
    with box.host.task_socket("box", kind=socket.SOCK_STREAM) as server:
        server.listen()
        for client in (outside, box.host):
            client.here(lambda: socket.create_connection((box.host.address, 8080), TIMEOUT_S)).close()
    with box.host.task_socket("box") as server, outside.underlay_socket(0) as sender:
        assert exchange(sender, server, box.host.address) == b"hello back"
    assert (
        "no network with egress"
        in box.apply(FRONT, egress=False, host_ports=(HostPort("tcp", 81, 81),)).unpublished["box"]
    )
    assert box.repairs() == {}


def test_port_that_the_runtime_holds_is_no_conflict(box: Box) -> None:
    port = HostPort("tcp", 8080, TASK_PORT)
    with box.host.here(lambda: socket.create_server(("", 8080))):
        assert box.apply(FRONT, host_ports=(replace(port, is_held=True),)).unpublished == {}
        assert box.repairs() == {}


@pytest.mark.parametrize("is_moved_first", [True, False])
def test_runtime_moves_and_names_the_interface(box: Box, is_moved_first: bool) -> None:
    spare = replace(FRONT, interface="", is_spare=True)
    name = box.host.here(lambda: create_spare(spare.id, spare.mac))
    if not is_moved_first:
        box.apply(spare, egress=False)
    box.sh(f"ip link set {name} netns {box.path} name eth7", "w1")
    box.sh("ip addr add 10.0.1.5/24 dev eth7; ip link set eth7 up")
    box.apply(spare, egress=False)
    assert box.reaches("10.0.1.9")
    assert (box.repairs(), box.links("mtu")) == ({}, {"eth7": 1450})


def test_sandbox_follows_its_container_to_a_new_namespace(box: Box) -> None:
    box.apply(FRONT)
    box.start("again")
    box.apply(FRONT)
    assert box.links().keys() == {"eth0", "egress0"}
    assert box.sh("ip link show type veth", "box") == ""


def add_gateway_bridge(box: Box) -> LocalEndpoint:
    """Connect the container as Docker does, and return an endpoint whose interface Docker would move."""
    box.sh(
        f"""ip link add docker_gwbridge type veth peer name gw netns {box.path}
        ip addr add 192.168.78.1/24 dev docker_gwbridge
        ip link set docker_gwbridge up""",
        "w1",
    )
    box.sh("ip addr add 192.168.78.2/24 dev gw; ip link set gw up; ip link set lo up")
    own = endpoint("front", 5)
    with box.lab.namespaces.entered("w1"):
        create_spare(own.id, own.mac)
    return own


def open_ports(box: Box) -> set[int]:
    """Return which of a closed and an ordinary port of the host the container can send to."""
    ports = set()
    for port in (7946, 8080):
        with (
            box.lab.namespaces.entered("box"),
            socket.socket(type=socket.SOCK_DGRAM) as client,
            suppress(PermissionError),
        ):
            client.sendto(b"", ("192.168.78.1", port))
            ports.add(port)
    return ports


def refuse(*_: object) -> None:
    raise OSError("refused")


@pytest.mark.parametrize("firewall", ["nftables", pytest.param("iptables", marks=pytest.mark.kernel)])
def test_dockers_gateway_bridge_is_restricted_and_repaired(
    box: Box, monkeypatch: pytest.MonkeyPatch, firewall: str
) -> None:
    own, damage = add_gateway_bridge(box), "nft delete table inet swarmnet-restricted"
    box.apply()
    if firewall == "iptables":
        damage = "iptables-legacy -w -t mangle -F"
        monkeypatch.setattr(libnftables, "run", refuse)
    box.apply(own, egress=False)
    assert open_ports(box) == {8080}
    box.sh(damage)
    assert open_ports(box) == {7946, 8080}
    for repairs in ({"": "egress restrictions reinstalled: 1"}, {}):
        assert box.host.run(box.host.datapath.reconcile()).repairs == repairs
    assert open_ports(box) == {8080}
    box.host.restart()
    box.apply(own, egress=False, open_egress=True)
    assert open_ports(box) == {7946, 8080}
    box.apply(own, egress=False)
    assert open_ports(box) == {8080}
    box.apply()
    assert open_ports(box) == {7946, 8080}


@pytest.mark.parametrize("firewall", ["nftables", pytest.param("iptables", marks=pytest.mark.kernel)])
def test_store_is_closed_through_dockers_gateway_bridge(
    box: Box, monkeypatch: pytest.MonkeyPatch, firewall: str
) -> None:
    own = add_gateway_bridge(box)
    box.sh("ip addr add 192.0.2.1/32 dev lo; ip addr add 192.0.2.2/32 dev lo", "w1")
    box.sh("ip route add default via 192.168.78.1")
    box.apply()
    if firewall == "iptables":
        monkeypatch.setattr(libnftables, "run", refuse)

    def reached() -> set[str]:
        found = set()
        for address in ("192.168.78.1", "192.0.2.1", "192.0.2.2"):
            with box.lab.namespaces.entered("box"), suppress(ConnectionRefusedError, TimeoutError):
                socket.create_connection((address, 2379), 0.5).close()  # the fallback drops
                found.add(address)
        return found

    with box.host.here(lambda: socket.create_server(("", 2379))):
        for closed, others in ("192.0.2.1", {"192.168.78.1", "192.0.2.2"}), ("", {"192.0.2.1", "192.0.2.2"}):
            box.store = (StoreServer(closed, 2379),)
            box.apply(own, egress=False)
            assert reached() == others
        box.apply(own, egress=False, open_egress=True)
        assert len(reached()) == 3


def test_a_container_is_refused_and_cut_off_without_its_restrictions(box: Box) -> None:
    own = add_gateway_bridge(box)
    box.apply()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(libnftables, "run", refuse)
        patch.setattr(xtables, "replace", refuse)
        with pytest.raises(AssertionError, match="egress restrictions: refused"):
            box.apply(own, egress=False)
        assert open_ports(box) == set()
    box.apply(own, egress=False)
    assert open_ports(box) == {8080}


def test_resolver_aliases_are_repaired(box: Box) -> None:
    box.has_resolver_aliases = True
    box.apply(FRONT)
    before = box.sh("nft list table inet swarmnet-resolver")
    box.sh("nft flush table inet swarmnet-resolver")
    assert box.host.run(box.host.datapath.reconcile()).repairs == {"": "resolver alias reinstalled: 1"}
    assert "127.11.0.0/16" in box.sh("nft list table inet swarmnet-resolver") == before


def test_egress_leaves_a_subnet_that_was_taken_while_it_was_unused(box: Box) -> None:
    first = box.apply(FRONT).egress["box"][0]
    box.apply()
    box.sh(f"ip link add docker1 up type bridge; ip addr add {first}/16 dev docker1", "w1")
    assert box.apply(FRONT).egress["box"][0].split(".")[:2] != first.split(".")[:2]
