"""The egress bridge in the host's namespace, and the IP forwarding that it needs.

Traffic is filtered by the firewall, the bridge's gate (core/network/datapath/gate.py) and the port filters.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath import gate
from swarmnet.core.network.datapath.egress import EGRESS, Gateway, egress_mac
from swarmnet.core.text.cidr import ip_of, subnet_of
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.overlay.classifiers import Direction, put_filter, read_filter
from swarmnet.worker.network.overlay.namespaces import allow_ipv6, forbid_ipv6
from swarmnet.worker.network.settings import Setting, sysctls

_SYSCTL: Final = Path("/proc/sys/net")
_FORWARD: Final = {4: _SYSCTL / "ipv4/ip_forward", 6: _SYSCTL / "ipv6/conf/all/forwarding"}
HAS_IPV6: Final = _SYSCTL / "ipv6"
_LINK_LOCAL: Final = "fe80::1/64"
"""Without a link-local address, the kernel resolves no neighbours for forwarded packets."""
_OUTSIDE: Final = "198.51.100.1"
"""An address that only a default route matches (RFC 5737). Nothing is sent to it."""
_RELAYING: Final = ".relaying"
"""The suffix of the list of links whose own forwarding was on. A change of ip_forward overwrites that."""


def stagger_source_ports(address: str) -> None:
    """Make the calling thread's new sandbox connect from odd ports if its IPv4 egress `address` is odd.

    Linux prefers ports with the parity of its range's start. Busy tasks would all compete for the even ones,
    and NAT moves the loser to a port that the server may still refuse (see `quotas.TIME_WAIT_S`).
    """
    if int(ip_of(address)) % 2:
        path = _SYSCTL / "ipv4/ip_local_port_range"
        first, last = map(int, path.read_text().split())
        path.write_text(f"{first + 1} {last - 1}")


def build(underlay: Netlink, wanted: Gateway) -> None:
    """Create or repair the egress bridge, and turn on IP forwarding."""
    if (bridge := rt.find_link(underlay, EGRESS)) is None:
        underlay.execute(rt.new_bridge(EGRESS, wanted.mtu, egress_mac(wanted.addresses)))
        bridge = rt.list_links(underlay)[EGRESS]
    for direction, code in _gate(wanted.vxlan_port).items():
        put_filter(underlay, bridge.index, direction, code if wanted.gated else b"")
    underlay.execute(rt.set_mtu(bridge.index, wanted.mtu))  # first: below 1280, a link has no IPv6 sysctls
    if len(wanted.addresses) > 1:
        allow_ipv6([EGRESS])
    else:
        forbid_ipv6([EGRESS])
    stale = _addresses(underlay, (index := bridge.index)) - set(wanted.addresses)
    underlay.execute(
        *(rt.delete_address(index, each) for each in stale),
        *(rt.new_address(index, each) for each in wanted.addresses),
        rt.set_up(index),
    )
    if bridge.mac != (mac := egress_mac(wanted.addresses)):
        _set_mac(underlay, index, mac)
    _forward(4)
    if len(wanted.addresses) > 1:
        underlay.execute(rt.new_address(index, _LINK_LOCAL))
        _keep_router_advertisements()
        _forward(6)


def non_forwarding_links(underlay: Netlink, memory: Path) -> tuple[str, ...]:
    """Return the interfaces that the host had while IP forwarding was off, before swarmnet turned it on.

    The file `memory` stores the list while forwarding is on.
    """
    if _FORWARD[4].read_text().strip() == "0":
        addressed = {each.index for each in rt.list_addresses(underlay)}
        links = rt.list_links(underlay).values()
        names = [each.name for each in links if each.index in addressed and each.name not in ("lo", EGRESS)]
        memory.parent.mkdir(parents=True, exist_ok=True)
        memory.with_suffix(_RELAYING).write_text("\n".join(filter(_forwards, names)))
        memory.write_text("\n".join(sorted(names)))
    return tuple(memory.read_text().split()) if memory.exists() else ()


def stop_forwarding(underlay: Netlink, memory: Path) -> None:
    """Turn IP forwarding off if swarmnet turned it on, unless interfaces added since may depend on it."""
    if memory.exists():
        relaying = memory.with_suffix(_RELAYING)
        if rt.list_links(underlay).keys() <= {"lo", *memory.read_text().split()}:
            for each in filter(Path.exists, _FORWARD.values()):
                each.write_text("0")
            for name in relaying.read_text().split() if relaying.exists() else ():
                with suppress(FileNotFoundError):
                    _link_forwarding(name).write_text("1")
        memory.unlink()
        relaying.unlink(missing_ok=True)


def _link_forwarding(name: str) -> Path:
    return _SYSCTL / "ipv4/conf" / name / "forwarding"


def _forwards(name: str) -> bool:
    with suppress(FileNotFoundError):
        return _link_forwarding(name).read_text().strip() != "0"
    return False


def remove(underlay: Netlink) -> None:
    """Delete the egress bridge and its remaining ports. IP forwarding stays on."""
    present = rt.list_links(underlay)
    if (bridge := present.get(EGRESS)) is not None:
        ports = [rt.delete_link(each.index) for each in present.values() if each.master == bridge.index]
        underlay.execute(*ports, rt.delete_link(bridge.index))


def read_gateway(underlay: Netlink) -> Gateway | None:
    """Return the state of the egress bridge, or None if it is missing or does not work."""
    bridge = rt.find_link(underlay, EGRESS)
    if bridge is None or not bridge.up:
        return None
    found = _addresses(underlay, bridge.index)
    addresses = tuple(sorted(found, key=lambda each: ":" in each))
    works = all(_FORWARD[6 if ":" in each else 4].read_text().strip() != "0" for each in addresses)
    if len(addresses) > 1 and _accept_ra_to_raise():
        works = False
    port = read_vxlan_port(underlay, bridge)
    gated = all(
        read_filter(underlay, bridge.index, direction) == code for direction, code in _gate(port).items()
    )
    return Gateway(addresses, bridge.mtu, gated, port) if works else None


def read_vxlan_port(underlay: Netlink, bridge: rt.Link) -> int:
    """Return the VXLAN port that the egress bridge's gate closes, or the default if it has no gate."""
    return gate.vxlan_port_of(read_filter(underlay, bridge.index, Direction.IN))


def _gate(vxlan_port: int) -> dict[Direction, bytes]:
    return {Direction.OUT: gate.TO_SANDBOXES, Direction.IN: gate.from_sandboxes(vxlan_port)}


def settings(
    underlay: Netlink, bridge: rt.Link, wanted: Gateway, data_link: rt.Link | None
) -> Iterator[Setting]:
    """Yield the egress bridge's MAC and routes, and forwarding on the links that its traffic uses.

    The host's other links are left alone: an operator may have turned forwarding off there.
    """
    index, routes = bridge.index, rt.list_prefix_routes(underlay)
    mac = egress_mac(wanted.addresses)
    yield Setting("bridge MAC", mac, bridge.mac, partial(_set_mac, underlay, index, mac))

    def add_route(address: str) -> None:
        underlay.execute(rt.new_prefix_route(index, address))

    for each in wanted.addresses:
        yield Setting("egress route", True, (index, subnet_of(each)) in routes, partial(add_route, each))
    if len(wanted.addresses) > 1:
        found = rt.Address(index, _LINK_LOCAL) in rt.list_addresses(underlay, link_local=True)
        yield Setting("egress address", True, found, partial(build, underlay, wanted))
    uplinks = (each.name for each in (data_link, rt.link_towards(underlay, _OUTSIDE)) if each is not None)
    yield from sysctls({f"ipv4/conf/{name}/forwarding": 1 for name in (EGRESS, *uplinks)})


def _set_mac(underlay: Netlink, index: int, mac: str) -> None:
    """Change the egress bridge's MAC and announce it, since sandboxes may have cached the previous one."""
    for each in sysctls({f"ipv4/conf/{EGRESS}/arp_notify": 1, f"ipv6/conf/{EGRESS}/ndisc_notify": 1}):
        each.restore()
    underlay.execute(rt.set_mac(index, mac))


def _addresses(underlay: Netlink, index: int) -> set[str]:
    return {each.address for each in rt.list_addresses(underlay) if each.index == index}


def _forward(version: int) -> None:
    if _FORWARD[version].read_text().strip() == "0":
        _FORWARD[version].write_text("1")


def _keep_router_advertisements() -> None:
    for setting in _accept_ra_to_raise():
        with suppress(FileNotFoundError):
            setting.write_text("2")


def _accept_ra_to_raise() -> list[Path]:
    """Return the accept_ra sysctls set to 1, which ignore router advertisements once forwarding is on."""
    settings = []
    for setting in (_SYSCTL / "ipv6/conf").glob("*/accept_ra"):
        with suppress(FileNotFoundError):
            if setting.read_text().strip() == "1":
                settings.append(setting)
    return settings
