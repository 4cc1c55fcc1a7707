"""The network between a lab's hosts, in the layouts that clouds commonly have.

    flat            one IPv4 bridge, without default routes
    no-esp          the bridge silently drops IP protocol 50
    two-interfaces  each host also has eth1 on a public bridge, with the default route
    nat             each host has a private address, which its own router translates one to one
    home-router     the last worker is behind a router that rewrites ports, and forwards only those it needs
    mixed-mtu       every second host has a smaller MTU
    ipv6            the hosts have no IPv4 address

In each, a host has a port of its own name on the bridge `underlay`, and answers there at `Host.address`.
"""

import subprocess
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from swarmnet.cli.doctor import programs
from swarmnet.cli.lab.instance import Host, Layout
from swarmnet.core.errors import InvalidArgument

UNDERLAY: Final = "underlay"
# Host names have no hyphen, so these cannot collide with a host's port.
_PUBLIC: Final = "lab-public"
_SINK: Final = "lab-sink"
_PUBLIC_PREFIX: Final = "203.0.113."
_PUBLIC_GATEWAY: Final = f"{_PUBLIC_PREFIX}1"
_MTU_BYTES: Final = 1500
_SMALL_MTU_BYTES: Final = 1400
_UNFIT_PROFILES: Final[Mapping[Layout, tuple[str, ...]]] = {
    "two-interfaces": ("docker", "tailscale"),
    "nat": ("docker", "tailscale"),
    "home-router": ("docker", "tailscale"),
    "ipv6": ("docker", "tailscale", "kubernetes", "ufw"),
}
"""The profiles that set a default route of their own, or have only IPv4 rules."""
_LOAD: Final = """
echo 1 >/proc/sys/net/ipv4/ip_forward
echo "$1" | iptables-restore -w 2>/dev/null || echo "$1" | iptables-legacy-restore -w
"""
"""Makes a router of the rules $1. user-mode-linux has NAT only in legacy iptables."""
_ONE_TO_ONE: Final = """*nat
-A PREROUTING -i outside -d {public} -j DNAT --to-destination {private}
-A POSTROUTING -o outside -s {private} -j SNAT --to-source {public}
COMMIT"""
_HOME: Final = """*nat
-A PREROUTING -i outside -p tcp --dport 7946 -j DNAT --to-destination {private}
-A PREROUTING -i outside -p udp --dport 7946 -j DNAT --to-destination {private}
-A PREROUTING -i outside -p udp --dport 4500 -j DNAT --to-destination {private}
-A PREROUTING -i outside -p udp --dport 4789 -j DNAT --to-destination {private}
-A POSTROUTING -o outside -s {private} -j SNAT --to-source {public} --random
COMMIT
*filter
-A FORWARD -p 50 -j DROP
-A INPUT -i outside -p udp -j DROP
COMMIT"""


def address(layout: Layout, number: int) -> str:
    """Return an address on the underlay. Number 1 is the bridge's own."""
    return f"fd00:133::{number}" if layout == "ipv6" else f"10.133.0.{number}"


def ports(layout: Layout, host: str) -> dict[str, str]:
    """Return the host's port on each bridge."""
    return {UNDERLAY: host} | ({_PUBLIC: f"{host}-1"} if layout == "two-interfaces" else {})


def behind_routers(layout: Layout, hosts: Sequence[Host]) -> Sequence[Host]:
    """Return the hosts whose `address` is that of their router."""
    if layout == "home-router":
        return [each for each in hosts if each.kind == "worker"][-1:] or hosts[-1:]
    return hosts if layout == "nat" else ()


def check(layout: Layout, profiles: Iterable[str]) -> None:
    """Raise an error if the layout needs a missing program, or does not go with one of the profiles."""
    for profile in profiles:
        if profile in _UNFIT_PROFILES.get(layout, ()):
            raise InvalidArgument(
                f"cannot use --like {profile} with --layout {layout}: it needs the flat IPv4 addresses",
                hint="Omit one of the two options.",
            )
    if layout in ("nat", "home-router"):
        programs.require("iptables")


def build(layout: Layout, hosts: Sequence[Host]) -> None:
    """Create the underlay in the current network namespace, and cable the hosts to it."""
    gateway = address(layout, 1)
    _ip("", "link set lo up", *_bridge(UNDERLAY, gateway))
    translated = behind_routers(layout, hosts)
    direct = (each.name for each in hosts if each not in translated)
    _ip("", *(line for name in direct for line in _cable(UNDERLAY, name, name, "eth0")))
    for host in translated:
        _connect_through_router(host, _ONE_TO_ONE if layout == "nat" else _HOME)
    _add_filter_hooks(host.name for host in hosts)
    match layout:
        case "no-esp":
            drop_esp(hosts)
        case "two-interfaces":
            _add_public_network(hosts)
        case "mixed-mtu":
            _ip("", *(f"link set dev {host.name} mtu {_mtu_bytes(layout, hosts, host)}" for host in hosts))


def network_cards(layout: Layout) -> list[str]:
    return ["eth0", "eth1"] if layout == "two-interfaces" else ["eth0"]


def host_settings(layout: Layout, hosts: Sequence[Host], host: Host) -> list[str]:
    """Return the `ip` commands that configure a host's network at each boot."""
    mtu = _mtu_bytes(layout, hosts, host)
    lines = ["link set lo up", *(f"link set dev {card} mtu {mtu}" for card in network_cards(layout))]
    if host in behind_routers(layout, hosts):
        gateway, private = _private_addresses(host)
        return [*lines, *_interface("eth0", private), f"route add default via {gateway}"]
    lines += _interface("eth0", host.address)
    if layout == "two-interfaces":
        lines += _interface("eth1", _PUBLIC_PREFIX + _number(host))
        lines.append(f"route add default via {_PUBLIC_GATEWAY}")
    elif layout == "ipv6":
        lines.append(f"route add default via {address(layout, 1)}")
    return lines


def _mtu_bytes(layout: Layout, hosts: Sequence[Host], host: Host) -> int:
    return _SMALL_MTU_BYTES if layout == "mixed-mtu" and host in hosts[1::2] else _MTU_BYTES


def _add_filter_hooks(names: Iterable[str]) -> None:
    """Prepare ports for tc filters now, because adding a qdisc later would drop the packets in flight."""
    with suppress(subprocess.CalledProcessError):  # a kernel without it only refuses the filters
        _batch(["tc"], [f"qdisc add dev {name} clsact" for name in names])


def drop_esp(hosts: Sequence[Host]) -> None:
    """Redirect ESP to an empty bridge. Some kernels lack tc's drop action and nftables for bridges."""
    _ip("", f"link add {_SINK} up type bridge")
    rule = f"protocol ip u32 match ip protocol 50 0xff action mirred egress redirect dev {_SINK}"
    _batch(["tc"], [f"filter add dev {host.name} ingress {rule}" for host in hosts])


def _add_public_network(hosts: Sequence[Host]) -> None:
    _ip("", *_bridge(_PUBLIC, _PUBLIC_GATEWAY))
    for host in hosts:
        _ip("", *_cable(_PUBLIC, ports("two-interfaces", host.name)[_PUBLIC], host.name, "eth1"))
    _add_filter_hooks(ports("two-interfaces", host.name)[_PUBLIC] for host in hosts)


def _connect_through_router(host: Host, rules: str) -> None:
    router = f"{host.name}-router"
    gateway, private = _private_addresses(host)
    _ip("", f"netns add {router}", *_cable(UNDERLAY, host.name, router, "outside"))
    _ip(
        router,
        f"link add inside type veth peer name eth0 netns {host.pid}",
        *_interface("outside", host.address),
        *_interface("inside", gateway),
    )
    in_router = ["nsenter", f"--net=/run/netns/{router}"]
    rules = rules.format(public=host.address, private=private)
    subprocess.run([*in_router, "sh", "-ec", _LOAD, "sh", rules], check=True)


def _private_addresses(host: Host) -> tuple[str, str]:
    """Return the addresses of the router and of the host on the link between them."""
    return f"192.168.{_number(host)}.1", f"192.168.{_number(host)}.2"


def _number(host: Host) -> str:
    return host.address.rpartition(".")[2]


def _bridge(name: str, own: str) -> list[str]:
    return [f"link add {name} type bridge mcast_snooping 0", *_interface(name, own)]


def _cable(bridge: str, port: str, namespace: str, interface: str) -> list[str]:
    return [
        f"link add name {port} type veth peer name {interface} netns {namespace}",
        f"link set dev {port} master {bridge} up",
    ]


def _interface(name: str, own: str) -> list[str]:
    # Daemons start at once, and cannot bind an address during duplicate address detection.
    prefix = f"{own}/64 nodad" if ":" in own else f"{own}/24"
    return [f"addr add {prefix} dev {name}", f"link set dev {name} up"]


def _ip(namespace: str, *lines: str) -> None:
    _batch(["ip", "-n", namespace] if namespace else ["ip"], lines)


def _batch(program: Sequence[str], lines: Sequence[str]) -> None:
    subprocess.run([*program, "-batch", "-"], input="\n".join(lines), text=True, check=True)
