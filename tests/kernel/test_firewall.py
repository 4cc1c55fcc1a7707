"""Coexistence of swarmnet's firewall rules with each other and with the rules of other software."""

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from queue import Empty, SimpleQueue

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import (
    PORT,
    Host,
    Lab,
    desired,
    exchange,
    silent,
    task_id,
    task_ip,
    vxlan_datagram,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.attacks import count_drops
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.firewall.guard import ACCEPT_IPSEC, GUARD
from swarmnet.core.network.firewall.model import RuleSet
from swarmnet.core.network.nat.egress import egress_rules, isolation_rules
from swarmnet.core.network.nat.published_ports import PortForward, port_rules
from swarmnet.core.network.nat.quotas import Reassembly, fragment_quota
from swarmnet.worker.network.firewall.firewall import (
    Firewall,
    Iptables,
    Nftables,
    install_beside,
    install_guard,
)
from swarmnet.worker.network.firewall.firewall_watch import watch


@pytest.fixture
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    made = Lab(tmp_path, getattr(request, "param", 4))
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def host(lab: Lab) -> Host:
    return lab.host("w1")


def run(host: Host, *command: str, stdin: str = "") -> str:
    def work() -> str:
        return subprocess.run(command, input=stdin, check=True, capture_output=True, text=True).stdout

    return host.here(work)


def rules(host: Host, *commands: str) -> list[str]:
    """Return all iptables rules, in order."""
    saved = [run(host, f"{command}-save") for command in commands or ("iptables", "ip6tables")]
    return [line for each in saved for line in each.splitlines() if line.startswith("-A ")]


def publishing(host: Host, *ports: HostPort) -> Desired:
    wanted = desired(host, encrypted=False)
    return replace(
        wanted, sandboxes=tuple(replace(each, egress=True, host_ports=ports) for each in wanted.sandboxes)
    )


def test_rule_sets_do_not_disturb_each_other(host: Host) -> None:
    """A foreign rule that mentions the egress bridge is also kept."""
    theirs = f"-A FORWARD -d 192.0.2.1/32 -i {EGRESS} -j DROP"
    run(host, "iptables", *theirs.split())
    host.apply(publishing(host, HostPort("tcp", 8080, 80)))
    before = rules(host)
    assert theirs in before
    for _ in range(3):
        run(host, "iptables", "-A", "INPUT", "-d", "192.0.2.2", "-j", "DROP")  # force a full check
        assert host.run(host.datapath.reconcile()).repairs == {}
        run(host, "iptables", "-D", "INPUT", "-d", "192.0.2.2", "-j", "DROP")
    assert rules(host) == before


@pytest.mark.parametrize(
    "ours",
    [
        GUARD,
        isolation_rules(["172.18.0.0/16"], store=()),
        port_rules([PortForward("tcp", 80, "172.18.0.2", 80)], []),
    ],
    ids=lambda ours: ours.name,
)
def test_chains_persist_while_their_rules_are_replaced(host: Host, ours: RuleSet) -> None:
    """A packet could miss both a chain and its replacement. Chains of another priority are still removed."""

    def hooks() -> list[str]:
        host.run(Nftables(ours).install())
        listed = run(host, "nft", "--handle", "list", "table", "inet", ours.name)
        assert "priority 77" not in listed
        return [line for line in listed.splitlines() if " { # handle" in line]

    table = f"table inet {ours.name}"
    earlier = f"{table} {{ chain input {{ type filter hook input priority 77; }}; }}"
    run(host, "nft", "-f", "-", stdin=f"add {table}\ndelete {table}\n{earlier}\n")
    assert hooks() == hooks() != []


def test_unpublishing_the_last_port_removes_all_port_rules(host: Host) -> None:
    host.apply(publishing(host))
    before = rules(host)
    setting = Path("/proc/sys/net/ipv4/conf", EGRESS, "route_localnet")
    for ports in ((HostPort("tcp", 8080, 80), HostPort("udp", 8081, 81)), (HostPort("tcp", 8080, 80),)):
        host.apply(publishing(host, *ports))
        assert len(rules(host)) > len(before)
        assert host.here(setting.read_text) == "1\n"
    host.apply(publishing(host))
    assert rules(host) == before
    assert host.here(setting.read_text) == "0\n"


def test_conntrack_quota_is_out_of_the_way_of_tunnel_packets(host: Host) -> None:
    host.run(host.datapath.prepare(store=()))
    assert "swarmnet-flows" not in run(host, "iptables-save")
    hooks = re.findall(r"type \w+ hook", run(host, "nft", "list", "table", "inet", "swarmnet-flows"))
    assert hooks == ["type nat hook"]


def chains_of_tunnel_packets(host: Host) -> set[str]:
    listed = (each.get("chain", {}) for each in json.loads(run(host, "nft", "-j", "list chains"))["nftables"])
    return {
        f"{each['table']} {each['name']}"
        for each in listed
        if each.get("hook", "forward") != "forward" and each["type"] != "nat" and each["family"] != "netdev"
    }


def test_upgrade_leaves_tunnel_packets_only_the_isolation_chains(host: Host) -> None:
    for each in (replace(ACCEPT_IPSEC, on_demand=False), egress_rules(["172.18.0.0/16"], store=())):
        host.run(Iptables(each, "iptables").install())
    limits = dict.fromkeys((4, 6), Reassembly(4 << 20, 30))
    host.run(Nftables(fragment_quota(limits, on_bridge=False)).install())
    assert {"filter INPUT", "filter OUTPUT", "swarmnet-fragments prerouting"} <= chains_of_tunnel_packets(
        host
    )
    host.restart()
    host.run(Iptables(ACCEPT_IPSEC, "iptables").install())  # the worker does so only with ESP
    host.apply(publishing(host, HostPort("tcp", 8080, 80)))
    beside_guard = chains_of_tunnel_packets(host) - {"swarmnet input", "swarmnet output"}
    assert beside_guard == {"swarmnet-isolation input", "swarmnet-isolation postrouting"}


def admitting_chains(host: Host) -> list[str]:
    return [each.split()[1] for each in rules(host) if ACCEPT_IPSEC.name in each]


@pytest.mark.parametrize("command", ["iptables -P INPUT DROP", "ip6tables -A OUTPUT -j REJECT"])
def test_tunnels_are_admitted_once_iptables_begins_to_filter(host: Host, command: str) -> None:
    assert not host.run(host.datapath._install_guard())  # without ESP, `start` skips it
    passes: SimpleQueue[str] = SimpleQueue()

    async def admit() -> None:
        passes.put(await host.datapath.admit_tunnels())

    watching = asyncio.run_coroutine_threadsafe(watch(lambda: None, admit), host._loop)
    try:
        passes.get(timeout=TIMEOUT_S)
        assert admitting_chains(host) == []
        run(host, *command.split())
        assert passes.get(timeout=TIMEOUT_S) == ""
        assert admitting_chains(host) == [command.split()[2]]
    finally:
        watching.cancel()


def test_a_stopped_worker_leaves_tunnels_admitted(host: Host) -> None:
    assert not host.run(host.datapath._install_guard())
    host.apply(publishing(host))
    host.run(host.datapath.close())
    host.datapath = host.new_datapath()
    assert admitting_chains(host) == ["INPUT", "OUTPUT"] * 2


def test_externally_removed_rules_are_detected_immediately(host: Host) -> None:
    """Removal by iptables or nft is detected. The worker's own changes and foreign rules are ignored."""
    host.apply(publishing(host, HostPort("tcp", 8080, 80)))
    notifications: SimpleQueue[None] = SimpleQueue()
    watching = asyncio.run_coroutine_threadsafe(
        watch(lambda: notifications.put(None), host.datapath.admit_tunnels), host._loop
    )
    try:
        host.run(asyncio.sleep(0))  # let the watch start
        host.apply(publishing(host, HostPort("tcp", 8081, 80)))
        run(host, "iptables", "-A", "FORWARD", "-d", "192.0.2.2", "-j", "DROP")
        run(host, "iptables", "-D", "FORWARD", "-d", "192.0.2.2", "-j", "DROP")
        with pytest.raises(Empty):
            notifications.get(timeout=1)
        for removal in (("iptables", "-t", "nat", "-F", "PREROUTING"), ("nft", "flush", "ruleset")):
            run(host, *removal)
            notifications.get(timeout=TIMEOUT_S)
            with capture_logs() as logs:
                assert "swarmnet-ports (iptables)" in host.run(host.datapath.reconcile()).repairs[""]
        (repair,) = (each for each in logs if each["event"] == "firewall rules reinstalled")
        names = [each.split()[0] for each in repair["rules"]]
        assert names[:4] == ["swarmnet-egress", "swarmnet-isolation", "swarmnet-ports", "swarmnet-flows"]
    finally:
        watching.cancel()


@pytest.mark.parametrize("last", ["", "REJECT --reject-with icmp-port-unreachable"])
def test_egress_accept_rule_follows_specific_foreign_drops(host: Host, last: str) -> None:
    """Docker's rules for its bridges apply to tasks too, but a final catch-all reject does not."""
    if last:
        run(host, "iptables", "-A", "FORWARD", "-j", *last.split())
    docker = "-A FORWARD ! -i docker0 -o docker0 -j DROP"
    run(host, "iptables", "-I", *docker.split()[1:])
    host.apply(publishing(host))
    chain = [each for each in rules(host, "iptables") if each.startswith("-A FORWARD")]
    accepted = next(at for at, each in enumerate(chain) if f"-i {EGRESS}" in each and "ACCEPT" in each)
    assert chain.index(docker) < accepted
    assert chain[accepted + 1 :] == ([f"-A FORWARD -j {last}"] if last else [])


@pytest.mark.parametrize("is_router", [True, False])
def test_drop_rules_added_later_apply_to_tasks(host: Host, is_router: bool) -> None:
    """ufw appends its chains when enabled. Only the rule that keeps forwarding off yields to an accept."""
    run(host, "sysctl", f"net.ipv4.ip_forward={is_router:d}")
    host.apply(publishing(host))

    def chain() -> list[str]:
        return [each for each in rules(host, "iptables") if each.startswith("-A FORWARD")]

    accepted = chain()[-1]
    assert accepted.endswith("-j ACCEPT")
    run(host, "iptables", "-N", "ufw-before-forward")
    for is_moved, rule in (
        (True, "-A FORWARD -j ufw-before-forward"),
        (not is_router, "-A FORWARD -i docker0 -j ACCEPT"),
        (False, "-A FORWARD -j DROP"),
        (False, "-A FORWARD -d 192.0.2.1/32 -j DROP"),
    ):
        run(host, "iptables", *rule.split())
        assert host.run(host.datapath.reconcile()).repairs == {}, rule
        assert (chain()[-1] == accepted) is is_moved
    with_handles = "nft", "--handle", "--stateless", "list chain ip filter FORWARD"
    before = run(host, *with_handles)
    assert host.run(host.datapath.reconcile()).repairs == {}
    assert run(host, *with_handles) == before
    run(host, "iptables", "-I", "FORWARD", "-j", "DROP")
    assert "swarmnet-egress" in host.run(host.datapath.reconcile()).repairs[""]


@pytest.mark.parametrize("lab", [4, 6], indirect=True, ids=["ipv4", "ipv6"])
@pytest.mark.parametrize(
    "guard",
    [Nftables(GUARD), Iptables(GUARD, "iptables-legacy"), Iptables(GUARD, "iptables")],
    ids=lambda each: each.name,
)
def test_guard_drops_plaintext_vxlan_but_not_other_udp(lab: Lab, guard: Firewall) -> None:
    """A DNS client could have been given the same port as its ephemeral port."""
    one, two = lab.bare("w1"), lab.bare("w2")
    one.run(guard.install())
    forged = vxlan_datagram("10.0.1.11", "10.0.1.21")
    with one.underlay_socket(PORT) as near, two.underlay_socket(PORT) as far:
        for sender, receiver, host in ((near, far, two), (far, near, one)):
            sender.sendto(b"an answer", (host.address, PORT))
            assert receiver.recv(100) == b"an answer"
            with suppress(PermissionError):
                sender.sendto(forged, (host.address, PORT))
            assert silent(receiver)
        one.run(guard.remove())
        far.sendto(forged, (one.address, PORT))
        assert near.recv(100) == forged, "the control"


@pytest.mark.parametrize("lab", [4, 6], indirect=True, ids=["ipv4", "ipv6"])
def test_each_rule_of_the_nftables_guard_drops_its_packets(lab: Lab) -> None:
    """Uses the guard that a worker installs on this kernel. No XFRM policy is there to help it."""
    one, two = lab.bare("w1"), lab.bare("w2")
    assert one.run(install_guard()).name == "nftables"
    forged = vxlan_datagram("10.0.1.11", "10.0.1.21")
    with one.underlay_socket(PORT) as near, two.underlay_socket(PORT) as far:
        far.sendto(forged, (one.address, PORT))
        far.sendto(b"the control", (one.address, PORT))
        assert near.recv(100) == b"the control"
        listing = one.here(lambda: subprocess.check_output(["nft", "list", "ruleset"], text=True))
        assert count_drops(listing) == 1, "the demo waits for this counter"
        with pytest.raises(PermissionError):
            near.sendto(forged, (two.address, PORT))

        # Without ESP no packet gets past the rule for plaintext to the rule for users.
        listed = run(one, "nft", "--handle", "list", "chain", "inet", GUARD.name, "output")
        (handle,) = (line.split()[-1] for line in listed.splitlines() if "ipsec" in line)
        run(one, "nft", "delete", "rule", "inet", GUARD.name, "output", "handle", handle)
        near.sendto(forged, (two.address, PORT))
        assert far.recv(100) == forged
        program = _SEND_AS_USER.format(forged.hex(), (two.address, PORT))
        with pytest.raises(subprocess.CalledProcessError) as refused:
            run(one, sys.executable, "-c", program, "65534")
        assert "PermissionError" in refused.value.stderr


_SEND_AS_USER = """
import os, socket, sys
to = {1}
os.setuid(int(sys.argv[1]))  # only now: the user may be unable to run this Python
family = socket.AF_INET6 if ":" in to[0] else socket.AF_INET
socket.socket(family, socket.SOCK_DGRAM).sendto(bytes.fromhex("{0}"), to)
"""


@pytest.mark.kernel
def test_unprivileged_host_user_cannot_send_on_encrypted_networks(lab: Lab) -> None:
    """XFRM would encrypt the packet as the host's own, as it does for root."""
    one, two = lab.host("w1"), lab.host("w2")
    for host, other in ((one, two), (two, one)):
        assert host.apply(desired(host, other)).sandboxes == {}
    forged = vxlan_datagram(task_ip(one), task_ip(two))
    program = _SEND_AS_USER.format(forged.hex(), (two.address, PORT))

    def send_as(user: int) -> None:
        one.here(lambda: subprocess.run([sys.executable, "-c", program, str(user)], check=False))

    with two.task_socket(task_id(two)) as victim:
        send_as(65534)
        assert silent(victim)
        send_as(0)
        assert victim.recv(100) == b"forged", "the control"


def test_accept_rules_go_in_the_iptables_backend_that_the_host_uses(host: Host) -> None:
    """The guard and an old copy of the rules are in the other backend, as on hosts without nft."""
    run(host, "iptables", "-P", "INPUT", "DROP")
    guard = Iptables(GUARD, "iptables-legacy")
    for each in (guard, Iptables(ACCEPT_IPSEC, guard.name)):
        host.run(each.install())
    assert host.run(install_beside(guard, ACCEPT_IPSEC)).name == "iptables"
    assert any(ACCEPT_IPSEC.name in each for each in rules(host, "iptables"))
    left = rules(host, guard.name)
    assert left
    assert not any(ACCEPT_IPSEC.name in each for each in left)


def test_ipsec_accept_is_between_user_drop_and_final_reject(host: Host) -> None:
    """The order does not depend on which rule set was installed first."""
    run(host, "iptables", "-A", "OUTPUT", "-j", "REJECT")
    for order in ((GUARD, ACCEPT_IPSEC), (ACCEPT_IPSEC, GUARD)):
        sets = [Iptables(each, "iptables") for each in order]
        for each in sets:
            host.run(each.install())
        chain = [each for each in rules(host, "iptables") if each.startswith("-A OUTPUT")]
        of_users, accepted, refused = (
            next(at for at, rule in enumerate(chain) if part in rule)
            for part in ("--uid-owner", "--pol ipsec", "-j REJECT")
        )
        assert of_users < accepted < refused
        for each in sets:
            host.run(each.remove())


@pytest.mark.kernel
def test_vpn_traffic_remains_subject_to_the_host_firewall(lab: Lab) -> None:
    host, other = lab.host("w1"), lab.bare("x")
    ends = f"src {other.address} dst {host.address}"
    for end, direction in ((other, "out"), (host, "in")):
        state = (
            f"ip xfrm state add {ends} proto esp spi 7 mode tunnel aead rfc4106(gcm(aes)) 0x{'07' * 20} 128"
        )
        policy = f"ip xfrm policy add {ends} dir {direction} tmpl {ends} proto esp mode tunnel"
        for command in (state, policy):
            run(end, *command.split())
    run(host, "iptables-legacy", "-A", "INPUT", "-p", "esp", "-j", "ACCEPT")
    with host.underlay_socket(PORT) as server, other.underlay_socket(PORT) as client:
        client.sendto(b"hello", (host.address, PORT))
        assert server.recv(100) == b"hello", "the control"
        run(host, "iptables-legacy", "-P", "INPUT", "DROP")
        client.sendto(b"hello", (host.address, PORT))
        assert silent(server)


@pytest.mark.kernel
def test_encrypted_networks_work_with_a_default_drop_policy(lab: Lab) -> None:
    """Allowing ESP in and out is enough, although the inner packets also traverse the firewall."""
    one, two = lab.host("w1"), lab.host("w2")
    for host, other in ((one, two), (two, one)):
        for chain in ("INPUT", "OUTPUT"):
            run(host, "iptables-legacy", "-A", chain, "-p", "esp", "-j", "ACCEPT")
            run(host, "iptables-legacy", "-P", chain, "DROP")
        assert host.apply(desired(host, other)).sandboxes == {}
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        assert exchange(a, b, task_ip(two)) == b"hello back"
