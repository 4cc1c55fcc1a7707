"""Network faults between a lab's hosts. They live on the bridges, where the hosts cannot see them.

The kernel holds all state, so any process can add or heal a fault. Partitions and loss are rules in the
nftables table `bridge swarmnet-lab`, which changes atomically. Delayed packets get a mark for relay.py.
A disconnected host's ports are detached from the bridges.
"""

import subprocess
from collections.abc import Iterable, Sequence
from typing import Final

from swarmnet.cli.lab import layouts, relay
from swarmnet.cli.lab.instance import Instance, Kind, host_environment
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.host.runtime.interpreter import PYTHON

TABLE: Final = "bridge swarmnet-lab"
_GROUPS: Final[dict[str, Kind]] = {"managers": "manager", "workers": "worker"}
_LOSS_STEPS: Final = 1_000_000
_SPARED: Final = ("ether type arp accept", "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept")
"""Address resolution needs both directions, so without these a one-way partition would soon cut both."""


def disconnect(lab: Instance, host: str) -> None:
    _ip(lab, (f"link set dev {port} nomaster" for port in _ports(lab, [lab.host(host).name])))


def connect(lab: Instance, *hosts: str) -> None:
    ports = (each for host in hosts for each in layouts.ports(lab.layout, lab.host(host).name).items())
    _ip(lab, (f"link set dev {port} master {bridge}" for bridge, port in ports))


def partition(lab: Instance, side: Sequence[str], other: Sequence[str], *, one_way: bool) -> None:
    first, second = (_set(f'"{port}"' for port in _ports(lab, each)) for each in _sides(lab, side, other))
    ways = [(first, second)] if one_way else [(first, second), (second, first)]
    rules = [*_SPARED, *(f"iifname {source} oifname {target} drop" for source, target in ways)]
    _nft(lab, _chain("partitions", 0), *_rules("partitions", rules))


def impair(lab: Instance, host: str, loss: float, delay_s: float, ports: Sequence[int]) -> None:
    chain = f"impairment{lab.hosts.index(lab.host(host))}"
    _check_impairment(loss, delay_s, ports)
    own = _set(f'"{port}"' for port in _ports(lab, [host]))
    rules = list(_SPARED)
    for match, mark in ((f"iifname {own}", relay.sender_mark), (f"oifname {own}", relay.receiver_mark)):
        for selected in _port_matches(ports):
            if loss:
                kept = round((1 - loss) * _LOSS_STEPS)
                rules.append(f"{match} {selected} numgen random mod {_LOSS_STEPS} >= {kept} counter drop")
            if delay_s:
                rules.append(f"{match} {selected} meta mark set meta mark | {mark(delay_s)}")
    relayed = _start_relay(lab) if delay_s else []
    _nft(lab, *relayed, *_replace_chain(chain, 1, rules))


def heal(lab: Instance) -> None:
    _nft(lab, f"flush table {TABLE}")
    connect(lab, *(host.name for host in lab.hosts))


def _sides(lab: Instance, side: Sequence[str], other: Sequence[str]) -> tuple[list[str], list[str]]:
    """Resolve both sides to host names. A host that one side names is left out of the other's groups."""
    if isinstance(side, str) or isinstance(other, str):
        raise InvalidArgument("each side of a partition is a list of hosts", hint='For example: ["w1"].')
    if both := sorted(set(side) & set(other)):
        raise InvalidArgument(f"{', '.join(both)} cannot be on both sides of a partition")
    first = [name for name in _expand(lab, side) if name not in other]
    rest = _expand(lab, other) if other else [host.name for host in lab.hosts]
    second = [name for name in rest if name not in first]
    if not first or not second:
        raise InvalidArgument(
            "a partition needs a host on each side",
            hint=f"Hosts: {', '.join(host.name for host in lab.hosts)}.",
        )
    return first, second


def _expand(lab: Instance, names: Sequence[str]) -> list[str]:
    groups = {name: lab.of_kind(kind) for name, kind in _GROUPS.items()}
    groups |= {host.name: (host,) for host in lab.hosts}
    return [host.name for name in names for host in (groups[name] if name in groups else [lab.host(name)])]


def _check_impairment(loss: float, delay_s: float, ports: Sequence[int]) -> None:
    if loss and not 1 / _LOSS_STEPS <= loss <= 1:
        raise InvalidArgument(f"invalid loss {loss}", hint="Give a fraction from 0.000001 to 1, such as 0.2.")
    if delay_s and not relay.MIN_DELAY_S <= delay_s <= relay.MAX_DELAY_S:
        raise InvalidArgument(
            f"invalid delay of {delay_s} s", hint=f"Give {relay.MIN_DELAY_S} to {relay.MAX_DELAY_S} s."
        )
    if not loss and not delay_s:
        raise InvalidArgument("an impairment needs a loss or a delay", hint="To end one, heal the lab.")
    for port in ports:
        if port not in range(1, 65536):
            raise InvalidArgument(f"invalid port {port!r}", hint="Give a number from 1 to 65535.")


def _port_matches(ports: Sequence[int]) -> list[str]:
    """Return matches that exclude each other, so that a packet between two such ports is selected once."""
    if not ports:
        return [""]
    listed, transport = _set(map(str, ports)), "meta l4proto { tcp, udp }"
    return [f"{transport} th dport {listed}", f"{transport} th dport != {listed} th sport {listed}"]


def _start_relay(lab: Instance) -> list[str]:
    """Start the relay unless it runs, and return the commands that add the outgoing port to each mark."""
    ports = _ports(lab, [host.name for host in lab.hosts])
    _run(lab, "delay packets", [*PYTHON, "-m", relay.__name__, *ports])
    marks = (
        f'oifname "{port}" meta mark set meta mark | {relay.port_mark(n)}' for n, port in enumerate(ports)
    )
    return _replace_chain("relayed", 2, ["meta mark 0 accept", *marks])


def _ports(lab: Instance, hosts: Iterable[str]) -> list[str]:
    return [port for host in hosts for port in layouts.ports(lab.layout, host).values()]


def _set(elements: Iterable[str]) -> str:
    return f"{{ {', '.join(dict.fromkeys(elements))} }}"


def _chain(name: str, priority: int) -> str:
    return f"add chain {TABLE} {name} {{ type filter hook forward priority {priority}; }}"


def _rules(chain: str, rules: Iterable[str]) -> list[str]:
    return [f"add rule {TABLE} {chain} {rule}" for rule in rules]


def _replace_chain(name: str, priority: int, rules: Iterable[str]) -> list[str]:
    return [_chain(name, priority), f"flush chain {TABLE} {name}", *_rules(name, rules)]


def _nft(lab: Instance, *lines: str) -> None:
    _run(lab, "change the filter on the lab's bridge", ["nft", "-f", "-"], [f"add table {TABLE}", *lines])


def _ip(lab: Instance, lines: Iterable[str]) -> None:
    _run(lab, "change the lab's bridge ports", ["ip", "-batch", "-"], lines)


def _run(lab: Instance, purpose: str, argv: Sequence[str], lines: Iterable[str] = ()) -> None:
    text = "".join(f"{line}\n" for line in lines)
    done = subprocess.run(
        lab.on_bridge(argv), input=text, env=host_environment(), capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise FailedPrecondition(
            f"cannot {purpose}: {done.stderr.strip()}",
            hint="Network faults need root, nftables, and the kernel features in docs/lab-reference.md.",
        )
