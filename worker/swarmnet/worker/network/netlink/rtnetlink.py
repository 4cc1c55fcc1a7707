"""Links, addresses and routes as rtnetlink messages, in pyroute2's classes for them.

What the kernel is sent or says by the thousand is packed by hand: entries.py.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from importlib.util import find_spec
from ipaddress import IPv6Network, ip_address, ip_interface, ip_network
from typing import Any, Final

from swarmnet.host.runtime.imports import lazy_module
from swarmnet.worker.network.netlink.netlink import (
    AF_INET,
    AF_INET6,
    CREATE,
    EXCL,
    REPLACE,
    Message,
    Netlink,
    NetlinkError,
    family_of,
)

_PYROUTE2: Final = find_spec("pyroute2")
assert _PYROUTE2 is not None
with lazy_module(
    "pyroute2", __path__=_PYROUTE2.submodule_search_locations
):  # the package imports all that it has
    import pyroute2.config  # noqa: F401 (the package would give it to those that follow)
    from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
    from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg
    from pyroute2.netlink.rtnl.rtmsg import rtmsg

NEW_LINK: Final = 16
DELETE_LINK: Final = 17
GET_LINK: Final = 18
SET_LINK: Final = 19
NEW_ADDRESS: Final = 20
DELETE_ADDRESS: Final = 21
GET_ADDRESS: Final = 22
NEW_ROUTE: Final = 24
GET_ROUTE: Final = 26

_HEADER_BYTES: Final = 16
_INDEX: Final = slice(4, 8)
"""The place of a link's index in struct ifinfomsg."""
_FLAGS: Final = slice(8, 12)
_AF_BRIDGE: Final = 7
_UP: Final = 1
_RUNNING: Final = 0x40
_NESTED: Final = 0x8000
"""Without it the kernel takes options of a bridge's port for those of an earlier interface."""
_LOCKED: Final = "IFLA_BRPORT_LOCKED"
"""Linux before 5.18 does not know it."""
_NO_STATISTICS: Final = 8
_LINKS_KNOWN: Final = 8192
_ENTRIES_MAX: Final = 1 << 17
"""Twice the addresses of a /16, static and learned ones together."""
SOURCE_PORTS: Final = (49152, 49407)
"""The first and the last source port of VXLAN packets: enough for underlays that spread flows over links."""
_NO_DAD: Final = 0x02
_NO_ROUTE: Final = 0x200
"""The managers see to it that no address is given out twice; asking on the link would take a second."""
_SCOPE_LINK: Final = 253
_TABLE_MAIN, _BY_KERNEL, _BY_BOOT, _UNICAST = 254, 2, 3, 1
_ON_LINK: Final = 4
"""The gateway is a neighbour though no subnet says so."""


@dataclass(frozen=True, slots=True)
class Link:
    """A link as the kernel describes it. `peer`: the index of a veth's other end in its namespace; `locked`:
    its bridge lets in what `set_port` says."""

    index: int
    name: str
    kind: str
    up: bool
    mac: str
    mtu: int
    master: int
    peer: int
    vni: int = 0
    local: str = ""
    port: int = 0
    checksum: bool = True
    learning: bool = False
    locked: bool = False
    isolated: bool = False


@dataclass(frozen=True, slots=True)
class Address:
    index: int
    address: str


@dataclass(frozen=True, slots=True)
class Route:
    """`to` is on the link itself, or, empty, everything else is behind the gateway."""

    index: int
    to: str
    gateway: str


def _message(kind: int, content: Any, flags: int = 0) -> Message:
    content.encode()
    return Message(kind, bytes(content.data[_HEADER_BYTES:]), flags)


def _described(index: int = 0, *, up: bool = False, family: int = 0, **attributes: Any) -> Any:
    """A link with the attributes IFLA_..."""
    link = ifinfmsg()
    link.update(
        family=family, index=index, flags=int(up), change=int(up), attrs=_attributes("IFLA_", **attributes)
    )
    return link


def _attributes(prefix: str, **attributes: Any) -> list[tuple[str, Any]]:
    """The attributes, given by the ends of their names in the kernel's headers."""
    return [(prefix + name, value) for name, value in attributes.items()]


def _nested(prefix: str, **attributes: Any) -> dict[str, Any]:
    return {"attrs": _attributes(prefix, **attributes)}


def _info(kind: str, data: dict[str, Any]) -> dict[str, Any]:
    """What only links of that kind have."""
    return _nested("IFLA_INFO_", KIND=kind, DATA=data)


def new_bridge(name: str, mtu: int, mac: str = "") -> Message:
    """A bridge that is up and snoops no multicast. Without a MAC it takes that of one of its ports."""
    info = _info("bridge", _nested("IFLA_BR_", MCAST_SNOOPING=0))
    bridge = _described(up=True, IFNAME=name, MTU=mtu, LINKINFO=info)
    if mac:
        bridge["attrs"] += _attributes("IFLA_", ADDRESS=mac)
    return _message(NEW_LINK, bridge, CREATE | EXCL)


def new_vxlan(
    name: str, namespace: int, *, vni: int, local: str, port: int, mtu: int, checksum: bool, bound: bool
) -> Message:
    """A VXLAN device in the descriptor's namespace; its UDP socket is in that of the netlink socket.

    It answers ARP and neighbour discovery from its own table and has nowhere to flood to. `bound`: it drops
    frames whose MAC has a static entry at another node than they came from. The kernel has that only together
    with learning, which does nothing more here: its bridge sends to MACs with a static entry alone. What it
    learns is forgotten within ten seconds, and is not more than _ENTRIES_MAX entries.

    Its packets come from one of SOURCE_PORTS by the flow that they are of. The kernel's own choice is 28,000
    ports: with a few peers, one task could fill the table of connections that the host tracks.
    """
    data = _nested(
        "IFLA_VXLAN_",
        ID=vni,
        **{"LOCAL" if family_of(local) == AF_INET else "LOCAL6": local},
        LEARNING=int(bound),
        AGEING=1,
        LIMIT=_ENTRIES_MAX if bound else 0,
        PROXY=1,
        PORT=port,
        PORT_RANGE=dict(zip(("low", "high"), SOURCE_PORTS, strict=True)),
        UDP_CSUM=int(checksum),
        UDP_ZERO_CSUM6_TX=int(not checksum),
        UDP_ZERO_CSUM6_RX=int(not checksum),
    )
    return _message(
        NEW_LINK,
        _described(IFNAME=name, MTU=mtu, NET_NS_FD=namespace, LINKINFO=_info("vxlan", data)),
        CREATE | EXCL,
    )


def new_veth(port: str, peer: str, *, bridge: int, mtu: int, mac: str, namespace: int) -> Message:
    """A pair: `port` up at the bridge here, `peer` in the descriptor's namespace, down until addressed."""
    other = _nested("IFLA_", IFNAME=peer, ADDRESS=mac, MTU=mtu, NET_NS_FD=namespace)
    info = _info("veth", _nested("VETH_INFO_", PEER=other))
    pair = _described(up=True, IFNAME=port, MTU=mtu, MASTER=bridge, LINKINFO=info)
    return _message(NEW_LINK, pair, CREATE | EXCL)


def delete_link(index: int) -> Message:
    return _message(DELETE_LINK, _described(index))


@lru_cache(_LINKS_KNOWN)
def set_up(index: int) -> Message:
    return _message(SET_LINK, _described(index, up=True))


def set_mtu(index: int, mtu: int) -> Message:
    return _message(SET_LINK, _described(index, MTU=mtu))


def set_master(index: int, bridge: int) -> Message:
    """Make the link a port of the bridge."""
    return _message(SET_LINK, _described(index, MASTER=bridge))


def set_port(index: int, *, isolated: bool = False) -> Message:
    """The port passes only frames from MACs that have a static entry there, and unicast only to such MACs.

    So nobody takes over another's MAC, and unicast frames reach nobody but their addressee. Between
    `isolated` ports nothing passes at all. Before Linux 5.18 the kernel lets in every MAC and says nothing:
    `Link.locked` tells.
    """
    port = _nested("IFLA_BRPORT_", LEARNING=0, UNICAST_FLOOD=0, ISOLATED=int(isolated))
    port["attrs"].append((_LOCKED, 1))
    link = _described(index, family=_AF_BRIDGE)
    link["attrs"].append(("IFLA_PROTINFO", port, _NESTED))
    return _message(SET_LINK, link)


def new_address(index: int, address: str, *, routed: bool = True) -> Message:
    """`routed`: the kernel adds a route to the address's subnet."""
    described = _address(index, address)
    if not routed:  # the header has no room for this flag
        described["attrs"] += _attributes("IFA_", FLAGS=described["flags"] | _NO_ROUTE)
    return _message(NEW_ADDRESS, described, CREATE | REPLACE)


def delete_address(index: int, address: str) -> Message:
    return _message(DELETE_ADDRESS, _address(index, address))


def _address(index: int, address: str) -> Any:
    interface, message = ip_interface(address), ifaddrmsg()
    message.update(
        family=family_of(str(interface.ip)),
        prefixlen=interface.network.prefixlen,
        flags=_NO_DAD if interface.version == 6 else 0,
        index=index,
        attrs=_attributes("IFA_", ADDRESS=str(interface.ip), LOCAL=str(interface.ip)),
    )
    return message


@lru_cache(_LINKS_KNOWN)
def new_route(index: int, subnet: str) -> Message:
    """The subnet is on the link itself."""
    to = ip_network(subnet)
    address = str(to.network_address)
    way = {"DST": address, "OIF": index}
    return _route(family_of(address), dst_len=to.prefixlen, scope=_SCOPE_LINK, way=way)


@lru_cache(_LINKS_KNOWN)
def new_neighbours_route(index: int, subnet: str) -> Message:
    """In place of the route that the kernel adds for an address, and listed as little as that."""
    to = IPv6Network(subnet)
    way = {"DST": str(to.network_address), "OIF": index}
    return _route(AF_INET6, dst_len=to.prefixlen, proto=_BY_KERNEL, way=way)


@lru_cache(_LINKS_KNOWN)
def new_default_route(index: int, gateway: str) -> Message:
    """What no other route is for goes to the gateway on that link."""
    return _route(family_of(gateway), flags=_ON_LINK, way={"GATEWAY": gateway, "OIF": index})


def _route(family: int, way: dict[str, Any], **fields: int) -> Message:
    message = rtmsg()
    message.update(
        family=family, table=_TABLE_MAIN, proto=_BY_BOOT, type=_UNICAST, attrs=_attributes("RTA_", **way)
    )
    message.update(fields)
    return _message(NEW_ROUTE, message, CREATE | REPLACE)


def _dump(netlink: Netlink, kind: int, question: Any) -> Iterator[Any]:
    """What the kernel has of a kind, in the class of the question."""
    asked = _message(kind, question)
    return (_read(body, type(question)) for body in netlink.dump(asked.type, asked.body))


def _read(body: bytes | memoryview, of: Any) -> Any:
    message = of((_HEADER_BYTES + len(body)).to_bytes(4, sys.byteorder) + bytes(12) + bytes(body))
    message.decode()
    return message


def _ip(text: str | None) -> str:
    """The address as `ipaddress` writes it: the C library writes IPv4 addresses in IPv6 ones differently."""
    return str(ip_address(text)) if text else ""


def list_links(netlink: Netlink) -> dict[str, Link]:
    asked = _message(GET_LINK, _described(EXT_MASK=_NO_STATISTICS))
    links = (_link(bytes(body)) for body in netlink.dump(asked.type, asked.body))
    return {link.name: link for link in links}


def find_link(netlink: Netlink, name: str) -> Link | None:
    """Asks for this link alone: a host may have thousands."""
    return _find(netlink, _named(name))


def link_at(netlink: Netlink, index: int) -> Link | None:
    return _find(netlink, _numbered(index))


def index_of(netlink: Netlink, name: str) -> int:
    """0 if there is no such link. What else the kernel says of it takes longer to read."""
    answer = _ask(netlink, _named(name))
    return int.from_bytes(answer[_INDEX], sys.byteorder)


def is_running(netlink: Netlink, name: str) -> bool:
    """Whether the kernel has acted on the link's carrier. Recent kernels do so when they are asked."""
    answer = _ask(netlink, _named(name))
    return bool(int.from_bytes(answer[_FLAGS], sys.byteorder) & _RUNNING)


def _find(netlink: Netlink, question: Message) -> Link | None:
    answer = _ask(netlink, question)
    return _link(answer) if answer else None


@lru_cache(_LINKS_KNOWN)
def _named(name: str) -> Message:
    return _message(GET_LINK, _described(IFNAME=name, EXT_MASK=_NO_STATISTICS))


@lru_cache(_LINKS_KNOWN)
def _numbered(index: int) -> Message:
    return _message(GET_LINK, _described(index, EXT_MASK=_NO_STATISTICS))


def _ask(netlink: Netlink, question: Message) -> bytes:
    """Empty if there is no such link."""
    try:
        (answer,) = netlink.ask(question.type, question.body)
    except NetlinkError as error:
        if error.missing:
            return b""
        raise
    return bytes(answer)


@lru_cache(_LINKS_KNOWN)
def _link(body: bytes) -> Link:
    """Without statistics most links are described as they were the last time."""
    link = _read(body, ifinfmsg)
    info = link.get_attr("IFLA_LINKINFO") or ifinfmsg.ifinfo()
    kind = info.get_attr("IFLA_INFO_KIND", "")
    at_bridge = info.get_attr("IFLA_INFO_SLAVE_KIND") == "bridge"
    return Link(
        index=link["index"],
        name=link.get_attr("IFLA_IFNAME"),
        kind=kind,
        up=bool(link["flags"] & _UP),
        mac=link.get_attr("IFLA_ADDRESS", ""),
        mtu=link.get_attr("IFLA_MTU", 0),
        master=link.get_attr("IFLA_MASTER", 0),
        peer=link.get_attr("IFLA_LINK", 0),
        locked=at_bridge and bool(info.get_attr("IFLA_INFO_SLAVE_DATA").get_attr(_LOCKED)),
        isolated=at_bridge and bool(info.get_attr("IFLA_INFO_SLAVE_DATA").get_attr("IFLA_BRPORT_ISOLATED")),
        **_vxlan(info.get_attr("IFLA_INFO_DATA")) if kind == "vxlan" else {},
    )


def _vxlan(data: Any) -> dict[str, Any]:
    """IPv4 and IPv6 have options of their own for checksums."""
    if local := data.get_attr("IFLA_VXLAN_LOCAL6"):
        checksum = not data.get_attr("IFLA_VXLAN_UDP_ZERO_CSUM6_TX")
    else:
        local, checksum = data.get_attr("IFLA_VXLAN_LOCAL"), bool(data.get_attr("IFLA_VXLAN_UDP_CSUM"))
    return {
        "vni": data.get_attr("IFLA_VXLAN_ID"),
        "local": _ip(local),
        "port": data.get_attr("IFLA_VXLAN_PORT"),
        "checksum": checksum,
        "learning": bool(data.get_attr("IFLA_VXLAN_LEARNING")),
    }


def list_addresses(netlink: Netlink) -> list[Address]:
    """IPv4 and IPv6 addresses, as CIDRs, but for those of a link alone."""
    asked = _all_addresses()
    found = (_listed(bytes(body)) for body in netlink.dump(asked.type, asked.body))
    return [each for each in found if each is not None]


@cache
def _all_addresses() -> Message:
    return _message(GET_ADDRESS, ifaddrmsg())


@lru_cache(_LINKS_KNOWN)
def _listed(body: bytes) -> Address | None:
    """Addresses that stay are described as they were the last time."""
    message = _read(body, ifaddrmsg)
    local = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
    if not local or message["scope"] == _SCOPE_LINK:
        return None
    return Address(message["index"], f"{_ip(local)}/{message['prefixlen']}")


def list_routes(netlink: Netlink) -> list[Route]:
    """The routes that `new_route` and `new_default_route` make."""
    routes = (
        Route(message.get_attr("RTA_OIF", 0), _destination(message), _ip(message.get_attr("RTA_GATEWAY")))
        for message in _routes(netlink)
        if (message["table"], message["proto"], message["type"]) == (_TABLE_MAIN, _BY_BOOT, _UNICAST)
    )
    return [route for route in routes if bool(route.to) != bool(route.gateway)]


def _routes(netlink: Netlink) -> Iterator[Any]:
    for family in (AF_INET, AF_INET6):
        question = rtmsg()
        question["family"] = family
        yield from _dump(netlink, GET_ROUTE, question)


def _destination(route: Any) -> str:
    subnet = _ip(route.get_attr("RTA_DST"))
    return f"{subnet}/{route['dst_len']}" if subnet else ""
