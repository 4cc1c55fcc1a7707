"""Findings for host firewalls that drop traffic the swarm needs ("Ports" in docs/install.md).

A packet of an encrypted network passes the firewall twice: as ESP, and as UDP to the network's port before
encryption or after decryption. Egress traffic of tasks is forwarded. In iptables the worker itself accepts
that UDP and the forwarding, but it cannot override another nftables table.
"""

import json
import shlex
import subprocess
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.cli.doctor.findings import Finding, State
from swarmnet.cli.doctor.rulesets import BaseChain, Packet, iptables_chains, nftables_chains
from swarmnet.core import limits
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.nat.egress import EGRESS_TABLE


class Host(NamedTuple):
    """The facts about a host that determine which ports it needs.

    `running` lists its daemons. `moved` lists default ports, such as "2377/tcp", that a daemon was configured
    not to use. `encap` is true if the worker encapsulates ESP in UDP, and `fallback` if it can do so
    when ESP is lost.
    """

    running: Collection[str] = ()
    moved: Collection[str] = ()
    encap: bool = False
    ip_version: int = 4
    vxlan_port: int = limits.PLAIN_VXLAN_PORT
    fallback: bool = False


class _Need(NamedTuple):
    """Traffic that `daemons` need at a netfilter hook, with the rule that accepts it in each firewall.

    `iptables` is empty if the worker adds that rule itself.
    """

    name: str
    purpose: str
    hook: str
    daemons: tuple[str, ...]
    packets: tuple[Packet, ...]
    nftables: tuple[str, ...]
    firewalld: str
    iptables: str = ""


def _port(protocol: str, number: int, purpose: str, listens: str, *connects: str) -> Iterator[_Need]:
    name, packets = f"{number}/{protocol}", (Packet(protocol, number),)
    rules = (f"{protocol} dport {number}",), f"--add-port={name}", f"-p {protocol} --dport {number}"
    yield _Need(name, purpose, "input", (listens,), packets, *rules)
    yield _Need(name, purpose, "output", (listens, *connects), packets, *rules)


def _encrypted(hook: str, purpose: str, protected: str) -> Iterator[_Need]:
    esp = ("meta l4proto 50",), "--add-protocol=esp", "-p 50"
    yield _Need(_ESP, "ESP", hook, ("worker",), (Packet("esp"),), *esp)
    ends = limits.ENCRYPTED_PORT_FIRST, limits.ENCRYPTED_PORT_LAST
    ports, packets = "-".join(map(str, ends)), tuple(Packet("udp", each, in_ipsec=True) for each in ends)
    rules = (f"udp dport {ports} {protected} ipsec exists",), f"--add-port={ports}/udp"
    yield _Need(f"{ports}/udp", purpose, hook, ("worker",), packets, *rules)


_ESP, _ESP_IN_UDP = "IP protocol 50", f"{limits.ESP_IN_UDP_PORT}/udp"
_CONTROL_NEEDS: Final = (
    *_port("tcp", limits.RAFT_PORT, "Raft", "manager"),
    *_port("tcp", limits.MANAGER_PORT, "the managers' API", "manager", "worker"),
    *_port("tcp", limits.BOOTSTRAP_PORT, "joining", "manager", "worker"),
    *_port("tcp", limits.GOSSIP_PORT, "gossip", "worker"),
    *_port("udp", limits.GOSSIP_PORT, "gossip", "worker"),
)
_DATA_NEEDS: Final = (
    *_port("udp", limits.ESP_IN_UDP_PORT, "ESP in UDP", "worker"),
    *_encrypted("input", "encrypted networks, after decryption", "meta"),
    *_encrypted("output", "encrypted networks, before encryption", "rt"),
    _Need(
        f"traffic of {EGRESS}",
        "egress and published ports",
        "forward",
        ("worker",),
        (Packet(link=EGRESS),),
        (f"iifname {EGRESS}", f"oifname {EGRESS}"),
        f"--zone=trusted --add-interface={EGRESS}",
    ),
)
_DIRECTIONS: Final = {"input": "incoming", "output": "outgoing", "forward": "forwarded"}
_FIREWALLD_SERVICE: Final = Path("/usr/lib/firewalld/services/swarmnet.xml")
"""The packages install it, together with a zone for the egress bridge. A wheel installs neither."""
_PACKAGED: Final = frozenset(
    {f"{limits.PLAIN_VXLAN_PORT}/udp", *(each.name for each in (*_CONTROL_NEEDS, *_DATA_NEEDS))}
)


def findings(host: Host) -> Iterator[Finding]:
    """Yield a finding for each chain and severity. Blocked traffic that this host does not need is a hint."""
    vxlan = tuple(_port("udp", host.vxlan_port, "plain networks", "worker"))
    chains, udp = list(_chains(host.ip_version)), Packet("udp", limits.ESP_IN_UDP_PORT)
    if any(each.hook in ("input", "output") and each.drops(udp) for each in chains):
        host = host._replace(fallback=False)
    for chain in chains:
        closed = [
            need
            for need in (*_CONTROL_NEEDS, *vxlan, *_DATA_NEEDS)
            if need.hook == chain.hook
            and need.name not in host.moved
            and (need.iptables or chain.command == "nft")
            and any(map(chain.drops, need.packets))
        ]
        states: tuple[State, ...] = ("problem", "warning", "ok")
        for state in states:
            if needs := [each for each in closed if _state(each, host) == state]:
                message = _message(chain, needs, state)
                if host.fallback and any(each.name == _ESP for each in needs):
                    message += ": ESP falls back to UDP, except with --data-path-encap none"
                yield Finding("firewall", message, state, _fix(chain, needs))
    yield from _relay_findings(host.ip_version)


def _relay_findings(ip_version: int) -> Iterator[Finding]:
    """Yield a hint for each chain that separates this host's WireGuard peers. A full mesh needs no relay."""
    peers = Counter(read_listing("wg", "show", "all", "peers").split()[::2])
    for link in (name for name, count in peers.items() if count > 1):
        packet = Packet("udp", limits.GOSSIP_PORT, link=link, out_link=link)
        for chain in _chains(ip_version, EGRESS_TABLE):
            if chain.hook == "forward" and chain.drops(packet):
                message = f"{_place(chain)} drops traffic between the WireGuard peers of {link}"
                if _has_workers_drop(chain, link):
                    message += f": the worker's rule {EGRESS_TABLE} keeps forwarding off, as it was before"
                fix = f"If nodes reach each other through this host, {_relay_fix(chain, link)}"
                yield Finding("firewall", message, fix=f"{fix}: see docs/underlay.md#wireguard.")


def _has_workers_drop(chain: BaseChain, link: str) -> bool:
    if chain.command == "nft":
        return chain.table == EGRESS_TABLE
    rules = read_listing(f"{chain.command}-save").splitlines()
    return any(f"-i {link} -o {link} " in each and EGRESS_TABLE in each for each in rules)


def _relay_fix(chain: BaseChain, link: str) -> str:
    if chain.table == EGRESS_TABLE:
        return "install iptables, accept that traffic there, and restart swarmnet-worker"
    if chain.command == "nft":
        return "accept that traffic in this firewall"
    accept = shlex.join([chain.command, "-I", chain.name, "-i", link, "-o", link, "-j", "ACCEPT"])
    return f"run `{accept}` now and at each boot"


def _place(chain: BaseChain) -> str:
    return f"table {chain.family} {chain.table}" if chain.command == "nft" else chain.command


def _state(need: _Need, host: Host) -> State:
    if need.name == (_ESP if host.encap else _ESP_IN_UDP) or (host.fallback and need.name == _ESP):
        return "ok"
    if not host.running:
        return "warning"
    return "problem" if any(each in host.running for each in need.daemons) else "ok"


def _message(chain: BaseChain, needs: Iterable[_Need], state: State) -> str:
    listed = ", ".join(f"{each.name} ({each.purpose})" for each in needs)
    unneeded = ", which this host does not need now" if state == "ok" else ""
    return f"{_place(chain)} drops {_DIRECTIONS[chain.hook]} {listed}{unneeded}"


def _fix(chain: BaseChain, needs: Sequence[_Need]) -> str:
    if chain.table == "firewalld" and chain.hook != "output":
        return " && ".join(_firewalld_commands(needs))
    if chain.command != "nft" and chain.chains.keys() & {"ufw-user-input", "ufw6-user-input"}:
        allow = "ufw allow out" if chain.hook == "output" else "ufw allow"
        rules = ("proto esp from any" if each.name == _ESP else each.name for each in needs)
        return " && ".join(f"{allow} {rule}" for rule in rules)
    if chain.command == "nft":
        place = f"{chain.family} {chain.table} {chain.name}"
        commands = [f"nft insert rule {place} {rule} accept" for each in needs for rule in each.nftables]
        configuration = "/etc/nftables.conf"
    else:
        commands = [f"{chain.command} -I {chain.name} {each.iptables} -j ACCEPT" for each in needs]
        configuration = "in /etc/iptables"
    return (
        f"{'; '.join(commands)}. An inserted rule is lost at the next reload or boot: "
        f"add it to the firewall's configuration too (for example {configuration})."
    )


def _firewalld_commands(needs: Iterable[_Need]) -> Iterator[str]:
    """Yield one command for each kind of option, because firewall-cmd refuses a mixture."""
    packaged = _PACKAGED if _FIREWALLD_SERVICE.exists() else frozenset()
    wanted = {"--add-service=swarmnet" if each.name in packaged else each.firewalld for each in needs}
    for _, options in groupby(sorted(wanted), lambda each: each.partition("=")[0]):
        yield " ".join(("firewall-cmd --permanent", *options))
    yield "firewall-cmd --reload"


def _chains(ip_version: int, own_table: str = "") -> Iterator[BaseChain]:
    family, iptables = ("ip6", "ip6tables") if ip_version == 6 else ("ip", "iptables")
    if listed := read_listing("nft", "-j", "list", "ruleset"):
        chains = nftables_chains(json.loads(listed)["nftables"], own_table)
        yield from (each for each in chains if each.family in ("inet", family))
    for command in (f"{iptables}-nft", f"{iptables}-legacy"):
        yield from iptables_chains(command, read_listing(f"{command}-save"))


def read_listing(*argv: str) -> str:
    """Return a listing command's output, or "" if the command is not installed or fails."""
    try:
        return subprocess.run(argv, capture_output=True, check=True, text=True, errors="replace").stdout
    except OSError, subprocess.CalledProcessError:
        return ""
