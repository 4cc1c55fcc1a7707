"""Each kind of kernel object is restored and reported after another program deletes or alters it."""

import errno
import re
import subprocess
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
from tests.kernel.hosts import NETWORK, PORT, VNI, Lab, desired, task_id
from tests.kernel.policies import Task, make_policy
from tests.kernel.test_ingress import MESH, SHOP, Swarm, keeping_addresses, sources_seen, wanted

from swarmnet.core.network.datapath.desired import (
    DesiredSandbox,
    LocalEndpoint,
    network_name,
    sandbox_name,
)
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network import abilities
from swarmnet.worker.network.firewall import tables
from swarmnet.worker.network.firewall.xtables import XtablesNat
from swarmnet.worker.network.overlay.links import Links

BACK = "back".ljust(25, "x")
_VOLATILE = re.compile(
    r"^\d+: |@if\d+|link-netnsid \d+|\bid \d+ (?=tag|name)|packets \d+ bytes \d+|linkdown", re.MULTILINE
)


class Kind(NamedTuple):
    """A namespace, a command that shows an object there, and commands that delete and then alter it."""

    place: str
    show: str
    damages: tuple[str, ...]


def kind(place: str, show: str, *damages: str) -> Kind:
    return Kind(place, show, damages)


def sysctl(place: str, name: str, value: int = 0) -> Kind:
    return kind(place, f"sysctl net.{name}", f"sysctl net.{name}={value}")


def program(place: str, hook: str, priority: int = 1, handle: int = 1) -> Kind:
    at = f"dev {hook} protocol all pref {priority} handle {handle} bpf"
    return kind(
        place,
        f"tc filter show dev {hook}",
        f"tc filter del {at}",
        f"tc filter replace {at} da bytecode '1,6 0 0 2'",
    )


def route(place: str, to: str, ip: str = "ip") -> Kind:
    return kind(place, f"{ip} route show {to}", f"{ip} route del {to}", f"{ip} route replace blackhole {to}")


def neighbour(place: str, entry: str) -> Kind:
    alter = f"ip neigh replace {entry} lladdr 02:00:00:00:00:09"
    return kind(place, f"ip neigh show {entry}", f"ip neigh del {entry}", alter)


def port(place: str, link: str, *options: str) -> Kind:
    show = f"bridge -d link show dev {link} | grep -oE ' (mtu|learning|flood|isolated|locked) [a-z0-9]+'"
    damages = (f"bridge link set dev {link} {each}" for each in options)
    return kind(place, show, f"ip link del {link}", f"ip link set {link} mtu 1300", *damages)


def table(place: str, name: str, chain: str, *damages: str) -> Kind:
    hook = "ingress device sn-egress" if name.startswith("netdev") else "input"
    commands = (
        f"delete table {name}",
        f"insert rule {name} {chain} accept",
        f"add table {name} {{ flags dormant; }}",
        f"add chain {name} stray {{ type filter hook {hook} priority 0; policy drop; }}",
        *(each.replace("%", name) for each in damages),
    )
    return kind(place, f"nft -s list table {name}", *(f"nft '{each}'" for each in commands))


def chain(place: str, command: str, name: str) -> Kind:
    return kind(place, f"{command} -S {name}", f"{command} -F {name}", f"{command} -R {name} 1 -j ACCEPT")


_MAC = mac_of("10.0.1.21")
_USAGE = "inet swarmnet-usage"
_RULE = "from 10.0.1.12 pref 1002"
LINKS = (
    kind(
        "ingress",
        "ip -d link show br0 | grep -oE ',UP|\\bmtu [0-9]+|mcast_snooping .'",
        "ip link del br0",
        "ip link set br0 down",
        "ip link set br0 mtu 1300",
        "ip link set br0 type bridge mcast_snooping 1",
    ),
    port("ingress", "vx0", "learning on"),
    port("ingress", "$shop", "flood on", "isolated off"),
    port("ingress", "$mesh", "isolated on"),
    port("host", "$shop", "isolated off", "locked off"),
    kind(
        "ingress",
        "ip -d link show vx0 | grep 'vxlan id'",
        "ip link set vx0 type vxlan ageing 300",
        "ip link set vx0 type vxlan nolearning",
    ),
    kind("host", "ip link show sn-egress | grep ether", "ip link set sn-egress address 02:00:00:00:00:09"),
    kind("shop", "ip link show eth0", "ip link del eth0", "ip link set eth0 address 02:00:00:00:00:09"),
    kind("shop", "ip link show lo", "ip link set lo down"),
    kind("shop", "ip -br address show eth0", "ip address flush eth0", "ip address add 10.9.9.9/24 dev eth0"),
    kind(
        "host",
        "ip -br address show sn-egress",
        "ip link del sn-egress",
        "ip address del fe80::1/64 dev sn-egress",
        "ip address add 10.9.9.9/24 dev sn-egress",
    ),
    route("shop", "default"),
    route("shop", "10.0.1.0/24"),
    route("shop", "$(ip -6 route | grep -o '[^ ]*/120')", "ip -6"),
    kind(
        "host",
        "ip route show dev sn-egress",
        "ip route flush dev sn-egress",
        "ip route replace 172.18.0.0/16 dev sn-egress mtu 600",
    ),
    neighbour("ingress", "10.0.1.21 dev vx0"),
    kind(
        "ingress",
        "bridge fdb show dev vx0 | grep -E 'static|dst'",
        f"bridge fdb del {_MAC} dev vx0 self",
        f"bridge fdb replace {_MAC} dev vx0 dst 10.133.0.9",
        "bridge fdb add 00:00:00:00:00:00 dev vx0 dst 10.133.0.9",
    ),
    kind(
        "ingress",
        "bridge fdb show dev $shop | grep static",
        f"bridge fdb del {mac_of('10.0.1.12')} dev $shop master",
        "bridge fdb add 02:00:00:00:00:09 dev $shop master static",
    ),
    program("ingress", "$shop egress"),
    program("ingress", "$shop egress", priority=2),
    program("ingress", "vx0 ingress", priority=2),
    program("host", "$shop ingress"),
    program("host", "sn-egress egress", priority=2),
    program("db", "lo ingress"),
    sysctl("host", "ipv4.ip_forward"),
    sysctl("host", "ipv4.conf.eth0.forwarding"),
    sysctl("host", "ipv4.conf.sn-egress.forwarding"),
    sysctl("host", "ipv4.conf.sn-egress.route_localnet"),
    sysctl("ingress", "ipv6.conf.vx0.disable_ipv6", 1),
)
RETURN_PATH = (
    route("shop", "default table 100"),
    route("shop", "default table 100", "ip -6"),
    kind("shop", "ip rule", f"ip rule del {_RULE}", f"ip rule del {_RULE}; ip rule add {_RULE} table 7"),
    kind("shop", "ip -6 rule", "ip -6 rule del pref 1001", "ip -6 rule add pref 1000 prohibit"),
    neighbour("shop", "169.254.0.1 dev eth0"),
    kind("mesh", "ip -6 neigh show nud permanent", "ip -6 neigh flush dev eth0 nud permanent"),
    program("shop", "eth0 ingress", handle=256),
    program("shop", "eth0 egress", handle=256),
    program("ingress", "$shop egress", handle=256),
    sysctl("shop", "ipv4.conf.eth0.rp_filter", 1),
    sysctl("mesh", "ipv4.ip_forward"),
    sysctl("mesh", "ipv4.conf.eth1.forwarding"),
    sysctl("mesh", "ipv6.conf.all.forwarding"),
    sysctl("mesh", "netfilter.nf_conntrack_tcp_be_liberal"),
)
NFTABLES = (
    table(
        "mesh",
        "inet swarmnet",
        "prerouting",
        "flush map % port_backends4",
        "delete element % port_targets4 { 6 . 8080 }; add element % port_targets4 { 6 . 8080 : 9 }",
        "flush chain % postrouting; delete chain % postrouting; add chain % postrouting",
    ),
    table("shop", "inet swarmnet-return", "output"),
    # Without the elements, which packets and the scanner change.
    table("shop", _USAGE, "postrouting")._replace(show=f"nft -s -t list table {_USAGE}"),
    table("shop", "inet swarmnet-lookups", "output"),
    table("shop", "inet swarmnet-silence", "postrouting"),
    table("db", "inet swarmnet-neighbours", "postrouting4"),
    table(
        "back",
        "bridge swarmnet-policy",
        "forward",
        "flush map % sources",
        "add chain % forward { policy accept; }",
        'add element % destinations { 02:00:00:00:00:09 : "0:1" }',
    ),
    table("host", "netdev swarmnet-fragments", "ingress"),
    table("host", "inet swarmnet-silence", "prerouting"),
    kind(
        "host",
        "iptables -t nat -S | grep swarmnet",
        "iptables -t nat -F",
        "iptables -t nat -R PREROUTING 1 -m comment --comment swarmnet-ports -j ACCEPT",
    ),
)
IPTABLES = (
    chain("mesh", "iptables-legacy -t nat", "PREROUTING"),
    chain("shop", "iptables-legacy -t mangle", "OUTPUT"),
)
_GUARD = f"src 0.0.0.0/0 dst 0.0.0.0/0 proto udp dport {PORT} dir out"
_SA = "src 10.133.0.1 dst 10.133.0.2"
IPSEC = (
    kind("host", "ip xfrm policy", "ip xfrm policy flush", f"ip xfrm policy update {_GUARD} action allow"),
    kind(
        "host",
        "ip xfrm state | grep -E 'spi|aead'",
        f"ip xfrm state deleteall {_SA}",
        f"spi=$(ip xfrm state list {_SA} | grep -o 'spi [^ ]* reqid [^ ]*'); ip xfrm state deleteall {_SA}; "
        f"ip xfrm state add {_SA} proto esp $spi aead 'rfc4106(gcm(aes))' 0x{'11' * 36} 128 "
        f"sel {_SA} proto udp dport {PORT}",
    ),
)


class Scene:
    """A worker with a routing mesh that keeps clients' addresses, and a large network with a policy."""

    def __init__(self, lab: Lab, *, encrypted: bool = False) -> None:
        self.swarm = swarm = Swarm(lab.host("w1"), lab.host("w2"), lab.bare("x"), translates_ipv6=False)
        self.host = host = swarm.one
        state, db = keeping_addresses(wanted(swarm, host), egress=True), Task("db", host, 5)
        back = replace(
            desired(host, swarm.two, encrypted=encrypted).networks[0],
            id=BACK,
            vni=VNI + 1,
            subnets=("10.4.0.0/16",),
            endpoints=(),
            policy=None if encrypted else make_policy([db], {"db": ["db:80"]}),
        )
        self.db = DesiredSandbox(db.id, (LocalEndpoint(BACK, ("10.4.0.5/16",), mac_of("10.4.0.5")),))
        self.state = replace(state, networks=(*state.networks, back), sandboxes=(*state.sandboxes, self.db))
        self.names = {
            "ingress": network_name(NETWORK),
            "back": network_name(BACK),
            "mesh": sandbox_name(task_id(host, MESH)),
            "shop": sandbox_name(task_id(host, SHOP)),
            "db": sandbox_name(db.id),
        }
        host.run(host.datapath.prepare(store=()))
        assert host.apply(self.state).sandboxes == {}
        assert self.check() == {}

    def run(self, place: str, command: str, *, check: bool = True) -> list[str]:
        """Run a shell command in a namespace, and return the sorted words that it prints."""
        path = self.host.lab.namespaces.path(self.host.name)
        if place != "host":
            path = self.host.datapath.sandbox_namespace("").with_name(self.names[place])
        script = "".join(f"{key}={name}; " for key, name in self.names.items()) + command
        done = subprocess.run(
            ["nsenter", f"--net={path}", "sh", "-ec", script], capture_output=True, text=True, check=False
        )
        assert not (check and done.returncode), (command, done.stderr)
        return sorted(_VOLATILE.sub("", done.stdout).replace(",", " ").split())

    def check(self) -> dict[str, str]:
        """Apply the state and then reconcile, as a worker does. Return the repairs."""
        self.host.apply(self.state)
        return self.host.run(self.host.datapath.reconcile()).repairs

    def stop(self) -> None:
        self.host.run(self.host.datapath.close())
        self.host.datapath = self.host.new_datapath()

    def start(self) -> None:
        self.host.start().run(self.host.datapath.prepare(store=()))


@pytest.mark.parametrize("stopped", [False, True], ids=["running", "stopped"])
@pytest.mark.parametrize(
    "kinds",
    [LINKS, RETURN_PATH, NFTABLES, IPTABLES, pytest.param(IPSEC + IPTABLES, marks=pytest.mark.kernel)],
    ids=["links", "return", "nftables", "iptables", "ipsec"],
)
def test_deleted_and_altered_objects_are_restored_and_reported(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, kinds: tuple[Kind, ...], stopped: bool
) -> None:
    if IPTABLES[0] in kinds:
        monkeypatch.setattr(abilities, "BACK_ENDS", [XtablesNat])
    scene, faults = Scene(lab, encrypted=IPSEC[0] in kinds), []
    for place, show, damages in kinds:
        before = scene.run(place, show)
        for damage in damages:
            if stopped:
                scene.stop()
            scene.run(place, damage)
            assert scene.run(place, show, check=False) != before, damage
            if stopped:
                scene.start()
            repairs = scene.check()
            if not repairs or "NOT" in str(repairs):
                faults.append(f"{place}: {damage}: reported {repairs}")
            if (after := scene.run(place, show, check=False)) != before:
                faults.append(f"{place}: {damage}: differs in {set(after) ^ set(before)}")
            if again := scene.check():
                faults.append(f"{place}: {damage}: reported again {again}")
    assert not faults, "\n".join(faults)
    assert sources_seen(scene.swarm, scene.host.address) == {scene.swarm.client.address}


def test_tasks_are_told_the_restored_mac_of_the_egress_bridge(lab: Lab) -> None:
    scene, gateway, wrong = Scene(lab), "172.18.0.1", "02:00:00:00:00:09"
    scene.run("host", f"ip link set sn-egress address {wrong}")
    scene.run("shop", f"ip neigh replace {gateway} dev eth1 lladdr {wrong} nud reachable")
    assert scene.check() == {"": "bridge MAC restored: 1"}
    assert mac_of(gateway) in scene.run("shop", f"ip neigh show {gateway}")


def test_traffic_restarts_changes_and_foreign_tables_are_no_repairs(lab: Lab) -> None:
    scene = Scene(lab)
    scene.stop()
    sources_seen(scene.swarm, scene.host.address)
    scene.start()
    scene.state = replace(scene.state, sandboxes=(*scene.state.sandboxes[:2], scene.db))
    assert scene.check() == {}
    scene.run(
        "shop", "sysctl net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_udp_timeout=7"
    )  # as --sysctl does
    for place in ("host", *scene.names):
        scene.run(place, "nft add table inet other")
    assert scene.check() == {}


def test_idle_check_does_not_read_balancer_or_policy_tables(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene = Scene(lab)
    monkeypatch.delattr(tables, "differences")
    mesh, *others = scene.state.sandboxes
    scene.state = replace(scene.state, sandboxes=(replace(mesh, ports=mesh.ports[:1]), *others))
    assert scene.check() == {}


def test_drift_that_a_change_runs_into_is_reported(lab: Lab) -> None:
    scene = Scene(lab)
    scene.run("mesh", "nft flush ruleset")
    mesh, *others = scene.state.sandboxes
    scene.state = replace(scene.state, sandboxes=(replace(mesh, ports=mesh.ports[:1]), *others))
    restored = "load balancer of a container reinstalled: 1, timeouts of crowded ports reinstalled: 1"
    assert scene.check() == {"": restored}


@pytest.mark.parametrize(
    ("method", "place"), [("read_network", "back"), ("read_sandbox", "db"), ("build_sandbox", "db")]
)
def test_a_failure_does_not_stop_the_repair_of_others(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, method: str, place: str
) -> None:
    scene, real = Scene(lab), getattr(Links, method)

    def fail(links: Links, name: str, *arguments: object) -> Any:
        if name == scene.names[place]:
            raise OSError(errno.EIO, "broken")
        return real(links, name, *arguments)

    scene.run("db", "ip link set eth0 down")
    monkeypatch.setattr(Links, method, fail)
    for _ in range(2):
        scene.run("ingress", "ip neigh del 10.0.1.21 dev vx0")
        report = scene.host.run(scene.host.datapath.reconcile())
        assert report.repairs == {NETWORK: "forwarding entry reinstalled: 1"}
        assert (list(report.sandboxes), report.networks[NETWORK].error) == ([scene.db.id], "")
        assert "broken" in report.sandboxes[scene.db.id]
    monkeypatch.undo()
    assert scene.host.run(scene.host.datapath.reconcile()).sandboxes == {}


@pytest.mark.kernel
@pytest.mark.parametrize("restart", [False, True])
def test_guards_are_repaired_without_the_data_path_address(lab: Lab, restart: bool) -> None:
    scene = Scene(lab, encrypted=True)
    if restart:
        scene.host.restart()
    scene.run("host", "ip address flush eth0; ip xfrm policy flush")
    assert "policy reinstalled" in scene.check()[BACK]
    assert "block" in scene.run("host", "ip xfrm policy")
