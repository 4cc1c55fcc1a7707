"""Installation of the routes and programs of a sandbox's return path (core/network/datapath/return_path.py).

They stay for the life of the sandbox, because connections may still use them. Constants are from
linux/rtnetlink.h and linux/fib_rules.h.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from ipaddress import ip_network
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath import return_path
from swarmnet.core.network.datapath.balancing import INGRESS_LINK, Balancer, ReturnPath
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.firewall.model import version_of
from swarmnet.host.system import bpf
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import netlink as nl
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Message, Netlink, attribute, packed, u32
from swarmnet.worker.network.overlay import classifiers
from swarmnet.worker.network.overlay.classifiers import Direction

_NEW_ROUTE, _NEW_RULE = 24, 32
_HEADER: Final = struct.Struct("=8BI")
"""struct rtmsg, and struct fib_rule_hdr."""
_TABLE, _MAIN_TABLE = 100, 254
_STATIC, _UNICAST, _LOOK_UP, _ON_LINK = 4, 1, 1, 4
_TO, _FROM, _LINK, _GATEWAY, _PRIORITY, _MARK, _MARK_MASK, _PROTOCOL = 1, 2, 4, 5, 6, 10, 16, 22
_BEFORE_MAIN, _AFTER_MAIN = 1000, 40000
_LOOSE: Final = "2"
_loaded: Final = cache(bpf.load)


def install(path: ReturnPath) -> None:
    """Route replies to the mesh's clients, in the calling thread's namespace. Raise OSError."""
    with closing(Netlink(nl.NETLINK_ROUTE)) as netlink:
        link = next((e for e in rt.list_links(netlink).values() if e.mac == path.ingress.mac), None)
        if link is None:
            raise OSError(errno.ENODEV, "the container has no interface on the ingress network")
        Path("/proc/sys/net/ipv4/conf", link.name, "rp_filter").write_text(_LOOSE)
        classifiers.put_first(netlink, link.index, Direction.IN, _loaded(return_path.MARK_SENDER))
        classifiers.put_first(netlink, link.index, Direction.OUT, _loaded(return_path.SEND_TO_MARK))
        messages = [each for cidr in path.ingress.addresses for each in _routing(path, cidr, link.index)]
        for error in netlink.batch(messages):
            if error is not None and error.errno != errno.EEXIST:
                raise error


def admit_clients(network: Netlink, sandbox: str, path: ReturnPath) -> None:
    """Let any source address reach the path's ports. `network` is a socket in the bridge's namespace."""
    port = rt.index_of(network, sandbox)
    if path.ports or classifiers.has_first(network, port, Direction.OUT):
        classifiers.put_first(network, port, Direction.OUT, return_path.source_exemption(path.ports))


def resolve_ipv6_backends(before: Balancer, after: Balancer) -> None:
    """Add neighbour entries for new IPv6 backends that see their clients, in the caller's mesh sandbox.

    Without a link-local address, the kernel solicits no neighbour for a packet with a foreign source. An
    address always has the same MAC, so the entries never become wrong.
    """
    old, new = (
        {ip for port in each.ports if port.keep_client_address for ip in port.of_version(6)}
        for each in (before, after)
    )
    if added := new - old:
        with closing(Netlink(nl.NETLINK_ROUTE)) as netlink:
            link = rt.index_of(netlink, INGRESS_LINK)
            netlink.execute(*(entries.new_arp(link, ip, mac_of(ip)) for ip in added))


def _routing(path: ReturnPath, cidr: str, link: int) -> Iterator[Message]:
    """Yield the gateway, route and rules for the IP version of the ingress address `cidr`."""
    family, gateway = nl.family_of(cidr), return_path.GATEWAYS[version_of(cidr)]

    def rule(priority: int, table: int, match: bytes, to_bits: int = 0, from_bits: int = 0) -> Message:
        header = _HEADER.pack(family, to_bits, from_bits, 0, table, 0, 0, _LOOK_UP, 0)
        return Message(_NEW_RULE, header + u32(_PRIORITY, priority) + match, nl.CREATE | nl.EXCL)

    yield entries.new_arp(link, gateway, return_path.GATEWAY_MAC)
    route = _HEADER.pack(family, 0, 0, 0, _TABLE, _STATIC, 0, _UNICAST, _ON_LINK) + u32(_LINK, link)
    yield Message(_NEW_ROUTE, route + attribute(_GATEWAY, packed(gateway)), nl.CREATE | nl.REPLACE)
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
