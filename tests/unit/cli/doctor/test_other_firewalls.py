"""Tests of the blocked ports that `doctor` reports, with real rules in a separate network namespace."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmnet.cli.doctor import other_firewalls
from swarmnet.cli.doctor.other_firewalls import Host, findings
from swarmnet.cli.lab import profiles
from swarmnet.core.network.firewall import iptables, nftables
from swarmnet.core.network.nat.egress import egress_rules
from swarmnet.worker.network.overlay.namespaces import Namespaces

pytestmark = pytest.mark.extended

RULES = Path(profiles.__file__).with_name("rules")
MANAGER = {"2374/tcp", "2377/tcp", "2378/tcp"}
DECRYPTED, ESP = "20000-24095/udp", "protocol 50"
WORKER = {"7946/tcp", "7946/udp", "4789/udp", ESP, DECRYPTED}
BOTH = Host(("manager", "worker"))


@pytest.fixture(autouse=True)
def _namespace(tmp_path: Path) -> Iterator[None]:
    namespaces = Namespaces(tmp_path / "netns")
    namespaces.create("host")
    try:
        with namespaces.entered("host"):
            yield
    finally:
        namespaces.remove("host")


def load(rules: str, command: str = "nft -f -") -> None:
    subprocess.run(command.split(), input=rules, text=True, check=True)


def table(rules: str, hook: str = "input", family: str = "inet") -> str:
    return f"table {family} filter {{\nchain mine {{\ntype filter hook {hook} priority 0\n{rules}\n}}\n}}\n"


def closed(host: Host = BOTH, state: str = "problem") -> set[str]:
    messages = " ".join(each.message for each in findings(host) if each.state == state)
    return set(re.findall(r"[\d-]+/(?:tcp|udp)|protocol 50|sn-egress", messages))


@pytest.mark.parametrize(
    ("profile", "command", "rule", "port"),
    [
        ("firewalld.nft", "nft -f -", "udp dport 20000-24095 accept", DECRYPTED),
        ("firewalld.nft", "nft -f -", "meta l4proto esp accept", ESP),
        ("ufw.iptables", "iptables-nft-restore", "-A ufw-user-input -p esp -j ACCEPT\n", ESP),
        (
            "ufw.iptables",
            "iptables-legacy-restore",
            "-A ufw-user-input -p udp -m udp --dport 7946 -j ACCEPT\n",
            "7946/udp",
        ),
    ],
)
def test_the_one_missing_rule_is_named(profile: str, command: str, rule: str, port: str) -> None:
    rules = (RULES / profile).read_text()
    load(rules.replace(rule, ""), command)
    assert closed() == {port}
    load(rules if "iptables" in command else f"flush ruleset\n{rules}", command)
    assert closed() == set()


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (
            "policy drop; ct state established,related accept; iif lo accept; tcp sport 2377 accept",
            MANAGER | WORKER,
        ),
        ("policy accept; tcp dport 22 accept; reject", MANAGER | WORKER),
        ("policy accept; tcp dport { 23, 2374 } drop; ip protocol esp drop", {"2374/tcp", ESP}),
        ("policy accept; ip saddr 192.0.2.0/24 drop; limit rate over 5/second drop", set()),
        ("policy drop; ip saddr 192.0.2.0/24 accept", set()),
        ("policy drop; meta l4proto != udp accept; udp dport 1024-21000 accept", {DECRYPTED}),
        ("policy drop; meta l4proto { tcp, udp } th dport != 7946 accept", {"7946/tcp", "7946/udp", ESP}),
        ("policy drop; meta ipsec exists accept; tcp dport 2000-3000 accept", WORKER - {DECRYPTED}),
        (
            "policy drop; tcp dport vmap { 2377 : drop, 2378 : continue }; ct state vmap { new : accept }",
            {"2377/tcp"},
        ),
    ],
)
def test_rules_are_evaluated_in_order(rules: str, expected: set[str]) -> None:
    load(table(rules))
    assert closed() == expected


def test_named_sets_and_jumps_are_evaluated() -> None:
    ports = "set ports { type inet_service; elements = { 2374, 2377, 2378 }; }"
    load(f"table inet filter {{\n{ports}\nchain other {{ tcp dport @ports accept; }}\n}}\n")
    load(table("policy drop"))
    assert closed() == MANAGER | WORKER
    load("add rule inet filter mine jump other")
    assert closed() == WORKER


@pytest.mark.parametrize(
    ("rules", "is_closed"),
    [
        ("ct state established,related accept; iifname lan0 oifname wan0 accept", True),
        ("iifname { lan0, sn-egress } accept", False),
        ("ip saddr 172.16.0.0/12 accept", False),
        ("oifname wan0 accept", False),
    ],
)
def test_forwarding_is_checked(rules: str, is_closed: bool) -> None:
    load(table(f"policy drop; {rules}", "forward"))
    assert closed() == ({"sn-egress"} if is_closed else set())


def test_severity_follows_what_the_host_needs() -> None:
    load(table("policy drop", family="ip"))
    assert closed(Host(), "warning") == MANAGER | WORKER, "before the first start"
    assert closed(Host(["worker"])) == WORKER
    assert closed(Host(["worker"]), "ok") == MANAGER | {"4500/udp"}
    assert closed(Host(["worker"], encap=True)) == WORKER - {ESP} | {"4500/udp"}
    assert closed(Host(["manager"], moved=["2377/tcp"])) == MANAGER - {"2377/tcp"}
    assert closed(Host(["manager"], ip_version=6)) == set()


def test_fixes_open_all_ports_and_warn_that_they_are_temporary() -> None:
    for hook in ("input", "output", "forward"):
        load(table("policy drop", hook).replace("mine", hook))
    load("", "iptables-legacy -P INPUT DROP")
    for finding in list(findings(BOTH)):
        commands, _, warning = finding.fix.partition(". ")
        assert "lost at the next reload" in warning
        subprocess.run(["sh", "-ec", commands], check=True)
    assert closed() == closed(state="ok") == set()


def test_firewalld_service_is_completed_by_a_chosen_vxlan_port(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Path(__file__).parents[4] / "packaging/firewalld/services/swarmnet.xml"
    monkeypatch.setattr(other_firewalls, "_FIREWALLD_SERVICE", service)
    load(table("policy drop").replace("inet filter", "inet firewalld"))
    ports = {f"{port}/{kind}" for kind, port in re.findall(r'"(\w+)" port="(.+)"', service.read_text())}
    assert ports | {ESP} == closed() | closed(state="ok")
    assert next(findings(BOTH._replace(vxlan_port=7789))).fix.split(" && ") == [
        "firewall-cmd --permanent --add-port=7789/udp",
        "firewall-cmd --permanent --add-service=swarmnet",
        "firewall-cmd --reload",
    ]


def test_dropped_esp_is_a_hint_while_the_fallback_can_pass() -> None:
    host = Host(["worker"], fallback=True)
    load(table("ip protocol esp drop"))
    assert (closed(host), closed(host, "ok")) == (set(), {ESP})
    load(table("udp dport 4500 drop", family="ip"))
    assert closed(host) == {ESP}


@pytest.mark.parametrize("owner", ["docker", "ufw", "worker", "worker without iptables"])
def test_rule_that_separates_wireguard_peers_is_named(owner, tmp_path, monkeypatch):
    def hints(peers):
        (tmp_path / "wg").write_text("#!/bin/sh\n" + "echo 'wg0\tKEY'\n" * peers)
        (tmp_path / "wg").chmod(0o755)
        return [each for each in findings(BOTH) if "WireGuard" in each.message]

    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert not hints(2)
    own = egress_rules(["172.18.0.0/16"], ["eth0", "wg0"], store=())
    if owner == "worker without iptables":
        load(nftables.table(own))
    elif owner == "worker":
        lines = "".join(f"-A {each.text}\n" for each in iptables.render_set(own, 4) if "wg0" in each.text)
        load(f"*filter\n{lines}COMMIT\n", "iptables-restore")
    else:
        load((RULES / f"{owner}.iptables").read_text(), "iptables-restore")
    assert not hints(1)
    (hint,) = hints(2)
    assert ("rule swarmnet-egress" in hint.message) == owner.startswith("worker")
    if owner == "worker without iptables":
        assert "install iptables" in hint.fix
    else:
        load("", hint.fix.split("`")[1])
        assert not hints(2)
