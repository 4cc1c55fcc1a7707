"""Installation of the routes and programs of a sandbox's return path (core/network/datapath/return_path.py).

They stay for the life of the sandbox, because connections may still use them. Constants are from
linux/rtnetlink.h and linux/fib_rules.h.
"""

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from functools import cache, lru_cache, partial
from ipaddress import ip_network
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath import return_path
from swarmnet.core.network.datapath.balancing import INGRESS_LINK, Balancer, ReturnPath
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.firewall.model import version_of
from swarmnet.host.system import bpf
from swarmnet.worker.network.netlink import entries, route_mtu
from swarmnet.worker.network.netlink import netlink as nl
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Message, Netlink, attribute, packed, u32
from swarmnet.worker.network.overlay import classifiers
from swarmnet.worker.network.overlay.classifiers import Direction
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.settings import Setting, sysctls

_NEW_ROUTE, _NEW_RULE = 24, 32
_DELETE, _GET = 1, 2
"""The offsets from the type of a message that adds an object to those that delete and list it."""
_HEADER: Final = struct.Struct("=8BI")
"""struct rtmsg, and struct fib_rule_hdr."""
_TABLE, _MAIN_TABLE = 100, 254
_STATIC, _UNICAST, _LOOK_UP, _ON_LINK = 4, 1, 1, 4
_TO, _FROM, _LINK, _GATEWAY, _PRIORITY, _MARK, _MARK_MASK, _PROTOCOL = 1, 2, 4, 5, 6, 10, 16, 22
_BEFORE_MAIN, _AFTER_MAIN = 1000, 40000
_PRIORITIES: Final = (_BEFORE_MAIN, _BEFORE_MAIN + 1, _BEFORE_MAIN + 2, _AFTER_MAIN)
_COMPARED: Final = {
    _NEW_ROUTE: (_TO, _LINK, _GATEWAY),
    _NEW_RULE: (_TO, _FROM, _PRIORITY, _MARK, _MARK_MASK, _PROTOCOL, 3, 17, 20, 23, 24),
}
"""The attributes that define a route and a rule. The numbers select by links, user and ports."""
_INVERTED: Final = 2
_PROGRAMS: Final = {Direction.IN: return_path.MARK_SENDER, Direction.OUT: return_path.SEND_TO_MARK}
_LOOSE: Final = 2
_loaded: Final = cache(bpf.load)
_exemption: Final = lru_cache(1024)(return_path.source_exemption)


def install(path: ReturnPath) -> None:
    """Route replies to the mesh's clients, in the calling thread's namespace. Raise OSError."""
    with closing(Netlink(nl.NETLINK_ROUTE)) as netlink:
        link = next((e for e in rt.list_links(netlink).values() if e.mac == path.ingress.mac), None)
        if link is None:
            raise OSError(errno.ENODEV, "the container has no interface on the ingress network")
        Path("/proc/sys/net/ipv4/conf", link.name, "rp_filter").write_text(str(_LOOSE))
        for direction, program in _PROGRAMS.items():
            classifiers.put_first(netlink, link.index, direction, _loaded(program))
        messages = [each for cidr in path.ingress.addresses for each in _routing(path, cidr, link.index)]
        wanted = _wanted_routing(path, link.index)
        netlink.execute(*(delete for key, delete in _read_routing(netlink).items() if key not in wanted))
        for error in netlink.batch(messages):
            if error is not None and error.errno != errno.EEXIST:
                raise error


def admit_clients(network: Netlink, sandbox: str, path: ReturnPath) -> None:
    """Let any source address reach the path's ports. `network` is a socket in the bridge's namespace."""
    port = rt.index_of(network, sandbox)
    if path.ports or classifiers.read_first(network, port, Direction.OUT):
        classifiers.put_first(network, port, Direction.OUT, return_path.source_exemption(path.ports))


def resolve_ipv6_backends(before: Balancer, after: Balancer) -> None:
    """Add neighbour entries for new IPv6 backends that see their clients, in the caller's mesh sandbox.

    Without a link-local address, the kernel solicits no neighbour for a packet with a foreign source. An
    address always has the same MAC, so the entries never become wrong.
    """
    if added := _ipv6_backends(after) - _ipv6_backends(before):
        with closing(Netlink(nl.NETLINK_ROUTE)) as netlink:
            link = rt.index_of(netlink, INGRESS_LINK)
            netlink.execute(*(entries.new_arp(link, ip, mac_of(ip)) for ip in added))


def _ipv6_backends(balancer: Balancer) -> set[str]:
    return {ip for port in balancer.ports if port.keep_client_address for ip in port.of_version(6)}


def mesh_settings(balancer: Balancer) -> Iterator[Setting]:
    """Yield what `resolve_ipv6_backends` installs, in the caller's mesh sandbox."""
    if wanted := {(ip, mac_of(ip)) for ip in _ipv6_backends(balancer)}:
        resolve = partial(resolve_ipv6_backends, Balancer(), balancer)
        yield Setting("neighbour entry", wanted, wanted & _static_neighbours(), resolve)


def settings(namespaces: Namespaces, sandbox: str, path: ReturnPath) -> Iterator[Setting]:
    """Yield what `install` and `admit_clients` install."""
    network = namespaces.netlink(path.ingress.network)
    exemption = namespaces.cached(path.ingress.network, _read_exemptions, neighbours=True).get(sandbox)
    if path.ports or exemption:
        admit = partial(admit_clients, network, sandbox, path)
        yield Setting("port filter", _exemption(path.ports), exemption, admit)
    if not path.ports:
        return
    links, routing = namespaces.cached(sandbox, _read_programs), namespaces.cached(sandbox, _read_routing)
    gateways = {
        (return_path.GATEWAYS[version_of(e)], return_path.GATEWAY_MAC) for e in path.ingress.addresses
    }
    for link in (each for each in links if each.mac == path.ingress.mac):
        with namespaces.entered(sandbox):
            wanted = list(map(bpf.tag, _PROGRAMS.values())), _wanted_routing(path, link.index), gateways
            found = links[link], set(routing), gateways & _static_neighbours()
            yield Setting("return path", wanted, found, partial(install, path))
            yield from sysctls({f"ipv4/conf/{link.name}/rp_filter": _LOOSE})


def read_installed(netlink: Netlink) -> list[object]:
    """Return what this module may have installed in the namespace of a routing socket."""
    neighbours = (each for each in entries.list_arp(netlink) if each.static and each.mac.startswith("02:"))
    return [*_read_routing(netlink), *_read_programs(netlink).values(), *neighbours]


def _static_neighbours() -> set[tuple[str, str]]:
    with closing(Netlink(nl.NETLINK_ROUTE)) as netlink:
        return {(each.ip, each.mac) for each in entries.list_arp(netlink) if each.static}


def _read_exemptions(netlink: Netlink) -> dict[str, bytes]:
    links = rt.list_links(netlink).values()
    return {each.name: classifiers.read_first(netlink, each.index, Direction.OUT) for each in links}


def _read_programs(netlink: Netlink) -> dict[rt.Link, list[bytes]]:
    links = rt.list_links(netlink).values()
    return {link: [classifiers.read_first(netlink, link.index, each) for each in _PROGRAMS] for link in links}


def _read_routing(netlink: Netlink) -> dict[object, Message]:
    """Return the routes in the path's table and the rules at its priorities, each with its deletion."""
    found = {}
    for kind in _COMPARED:
        for body in netlink.dump(kind + _GET, bytes(_HEADER.size)):
            family, _, _, _, table, *_ = _HEADER.unpack_from(body)
            priority = nl.number(nl.attributes(body[_HEADER.size :]), _PRIORITY)
            is_own = table == _TABLE if kind == _NEW_ROUTE else priority in _PRIORITIES
            if is_own and family in (nl.AF_INET, nl.AF_INET6):
                found[_content(kind, body)] = Message(kind + _DELETE, bytes(body))
    return found


@lru_cache(1024)
def _wanted_routing(path: ReturnPath, link: int) -> frozenset[object]:
    messages = (each for cidr in path.ingress.addresses for each in _routing(path, cidr, link))
    return frozenset(
        _content(each.type, memoryview(each.body)) for each in messages if each.type in _COMPARED
    )


def _content(kind: int, body: memoryview) -> object:
    """Return a route or rule in a form that is the same for a request and for the kernel's listing."""
    *header, flags = _HEADER.unpack_from(body)
    found = nl.attributes(body[_HEADER.size :])
    return kind, *header, flags & _INVERTED, *(bytes(found.get(each, b"")) for each in _COMPARED[kind])


def _routing(path: ReturnPath, cidr: str, link: int) -> Iterator[Message]:
    """Yield the gateway, route and rules for the IP version of the ingress address `cidr`."""
    family, gateway = nl.family_of(cidr), return_path.GATEWAYS[version_of(cidr)]

    def rule(priority: int, table: int, match: bytes, to_bits: int = 0, from_bits: int = 0) -> Message:
        header = _HEADER.pack(family, to_bits, from_bits, 0, table, 0, 0, _LOOK_UP, 0)
        return Message(_NEW_RULE, header + u32(_PRIORITY, priority) + match, nl.CREATE | nl.EXCL)

    yield entries.new_arp(link, gateway, return_path.GATEWAY_MAC)
    route = _HEADER.pack(family, 0, 0, 0, _TABLE, _STATIC, 0, _UNICAST, _ON_LINK) + u32(_LINK, link)
    route += attribute(_GATEWAY, packed(gateway)) + route_mtu.metrics(path.ingress.route_mtu)
    yield Message(_NEW_ROUTE, route, nl.CREATE | nl.REPLACE)
    for subnet in (ip_network(e, strict=False) for e in (*path.ingress.addresses, *path.ingress.routes)):
        first = subnet.network_address
        if subnet.version == version_of(cidr):
            yield rule(_BEFORE_MAIN, _MAIN_TABLE, attribute(_TO, first.packed), to_bits=subnet.prefixlen)
        if subnet.version == 4:
            yield rule(
                _BEFORE_MAIN + 1, _TABLE, u32(_MARK, int(first)) + u32(_MARK_MASK, int(subnet.netmask))
            )
    # A socket is routed before its packets are marked, and TCP takes its segment size from that route.
    own = packed(cidr.partition("/")[0])
    yield rule(_BEFORE_MAIN + 2, _TABLE, attribute(_FROM, own), from_bits=8 * len(own))
    if not path.egress:  # a UDP server on the wildcard address would find no route at all
        yield rule(_AFTER_MAIN, _TABLE, nl.u8(_PROTOCOL, socket.IPPROTO_UDP))
