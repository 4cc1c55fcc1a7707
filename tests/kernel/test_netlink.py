"""Netlink batches, route listing, namespace cleanup and firewall change detection, on any kernel."""

import errno
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmnet.worker.network.firewall.firewall_state import firewall_state
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.routes import list_destinations
from swarmnet.worker.network.overlay.namespaces import Namespaces

MANY = 300
"""More messages than are sent to the kernel in one call."""


@pytest.fixture
def namespaces(tmp_path: Path) -> Iterator[Namespaces]:
    made = Namespaces(tmp_path)
    made.create("n")
    yield made
    made.remove("n")
    made.close()


def test_each_message_of_a_batch_gets_its_own_result(namespaces: Namespaces) -> None:
    """Every third message refers to a link that does not exist."""
    netlink = namespaces.netlink("n")
    netlink.execute(rt.new_bridge("br0", 1500))
    bridge = rt.list_links(netlink)["br0"].index
    wanted = [(99 if at % 3 == 1 else bridge, f"10.0.{at // 250}.{at % 250 + 1}") for at in range(MANY)]
    answers = netlink.batch([entries.new_arp(link, ip, "02:42:0a:00:00:01") for link, ip in wanted])
    assert [answer.errno if answer else 0 for answer in answers] == [
        errno.ENODEV if link == 99 else 0 for link, _ in wanted
    ]
    assert {each.ip for each in entries.list_arp(netlink)} == {ip for link, ip in wanted if link == bridge}
    (refused,) = netlink.batch([entries.new_arp(99, "10.0.0.1", "02:42:0a:00:00:01")])
    assert refused is not None
    assert refused.errno == errno.ENODEV
    assert netlink.batch([]) == []


def test_list_destinations_returns_routed_subnets(namespaces: Namespaces) -> None:
    """Default routes and routes over the given link are excluded."""
    routes = ["fd00:1::/48", *(f"10.1.{at}.0/24" for at in range(200)), "10.8.0.0/15"]
    lines = ["link add here type veth peer name there", "link set here up", "link set there up"]
    lines += [f"route add {each} dev there" for each in ("default", *routes[:-1], f"{routes[-1]} table 7")]
    lines += ["route add 10.9.0.0/16 dev here"]
    with namespaces.entered("n"):
        subprocess.run(["sysctl", "-q", "-w", "net.ipv6.conf.all.disable_ipv6=0"], check=True)
        subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)
    netlink = namespaces.netlink("n")
    destinations = list_destinations(netlink, rt.list_links(netlink)["here"].index)
    assert {each for each in destinations if not each.startswith(("fe80", "ff00"))} == set(routes)


def test_namespace_files_left_by_a_killed_process_are_removed(namespaces: Namespaces, tmp_path: Path) -> None:
    for name in ("half-made", "half-made.lent", "half-removed.lent", "n.lent"):
        (tmp_path / name).write_text("[0, true, true]")
    later = Namespaces(tmp_path)
    later.clean()
    assert {path.name for path in tmp_path.iterdir()} == {"n", "n.lent"}
    assert later.names() == ["n"]
    assert later.is_adopted("n")
    assert not later.is_adopted("half-made")


@pytest.mark.parametrize(
    "command",
    [
        ("iptables-legacy", "-A", "INPUT", "-j", "ACCEPT"),
        ("ip6tables-legacy", "-A", "OUTPUT", "-j", "ACCEPT"),
    ],
    ids=lambda command: command[0],
)
def test_firewall_state_changes_only_when_rules_change(
    namespaces: Namespaces, command: tuple[str, ...]
) -> None:
    def run(*argv: str) -> None:
        subprocess.run(argv, check=True)

    with namespaces.entered("n"):
        run("ip", "link", "set", "lo", "up")
        states = [firewall_state()]
        for change in (command, (command[0], "-F")):
            run(*change)
            states.append(firewall_state())
            run("ping", "-q", "-c", "1", "127.0.0.1")  # changes only the counters
            assert firewall_state() == states[-1]
    assert len(set(states)) == len(states)
