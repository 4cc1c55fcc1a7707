"""The interfaces of an attached container, as the plugins report, verify, limit and remove them.

Each function enters a network namespace, so the worker calls it on a thread. None needs a running worker.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

from swarmnet.core.network.datapath.desired import FOREIGN_EGRESS
from swarmnet.worker.network.netlink import netlink as nl
from swarmnet.worker.network.netlink import rtnetlink
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

_HOST: Final = "/proc/self/ns/net"
_NEW_QDISC: Final = 36
_ROOT: Final = 0xFFFFFFFF
_KIND, _OPTIONS = 1, 2
_TBF_PARMS, _TBF_RATE64, _TBF_BURST = 1, 4, 6
_ETHERNET: Final = 1
_MAX_U32: Final = 2**32 - 1
_QUEUE_S: Final = 0.025
_FRAME_HEADER_BYTES: Final = 14


@contextmanager
def _netlink(namespace: str) -> Iterator[nl.Netlink]:
    with in_namespace_at(namespace), closing(nl.Netlink(nl.NETLINK_ROUTE)) as netlink:
        yield netlink


def describe(namespace: str, interface: str) -> dict[str, Any]:
    """Return both ends of the egress interface, if any, and the routes through it and `interface`."""
    with _netlink(namespace) as netlink:
        egress = rtnetlink.find_link(netlink, FOREIGN_EGRESS)
        own = {rtnetlink.index_of(netlink, interface), egress and egress.index}
        found: dict[str, Any] = {
            "routes": [_route(e) for e in rtnetlink.list_routes(netlink) if e.index in own]
        }
    with _netlink(_HOST) as netlink:
        if egress and (port := rtnetlink.link_at(netlink, egress.peer)):
            found["egress"] = [{"name": each.name, "mac": each.mac} for each in (egress, port)]
    return found


def _route(route: rtnetlink.Route) -> dict[str, Any]:
    if route.to:
        return {"dst": route.to}
    return {"dst": "::/0" if ":" in route.gateway else "0.0.0.0/0", "gw": route.gateway}


def read(namespace: str, interface: str) -> tuple[rtnetlink.Link, set[str]] | None:
    """Return an interface and its addresses, or None if it does not exist."""
    with _netlink(namespace) as netlink:
        if (link := rtnetlink.find_link(netlink, interface)) is None:
            return None
        return link, {each.address for each in rtnetlink.list_addresses(netlink) if each.index == link.index}


def remove(namespace: str, interface: str, mac_prefix: str) -> None:
    """Delete a container's interface if it is a veth with such a MAC."""
    if os.path.samefile(namespace, _HOST):
        return
    with _netlink(namespace) as netlink:
        link = rtnetlink.find_link(netlink, interface)
        if link and link.kind == "veth" and link.mac.startswith(mac_prefix):
            netlink.execute(rtnetlink.delete_link(link.index))


def limit(namespace: str, interface: str, network_namespace: str, limits: dict[str, Any]) -> None:
    """Limit the rates of `interface` and of the egress interface, each by itself.

    `limits` maps "ingress" and "egress" to a rate and a burst in bits. The reference `bandwidth` plugin
    cannot do this, because it looks for the interface's other end in the host's namespace.
    """
    for name, outside in ((interface, network_namespace), (FOREIGN_EGRESS, _HOST)):
        with _netlink(namespace) as netlink:
            if (link := rtnetlink.find_link(netlink, name)) is None:
                continue
        senders = {"egress": (namespace, link.index), "ingress": (outside, link.peer)}
        for direction, (rate, burst) in limits.items():
            sender, index = senders[direction]
            with _netlink(sender) as netlink:  # a frame that exceeds the burst would never be sent
                netlink.execute(_bucket(index, rate // 8, max(burst // 8, link.mtu + _FRAME_HEADER_BYTES)))


def _bucket(index: int, bytes_per_s: int, burst_bytes: int) -> nl.Message:
    """Return the message that gives a link a token bucket (struct tc_tbf_qopt in linux/pkt_sched.h)."""
    queue_bytes = min(burst_bytes + int(bytes_per_s * _QUEUE_S), _MAX_U32)
    parameters = struct.pack("=xB6xI12xI8x", _ETHERNET, min(bytes_per_s, _MAX_U32), queue_bytes)
    options = nl.nested(
        _OPTIONS,
        nl.attribute(_TBF_PARMS, parameters),
        nl.attribute(_TBF_RATE64, struct.pack("=Q", bytes_per_s)),
        nl.u32(_TBF_BURST, min(burst_bytes, _MAX_U32)),
    )
    body = struct.pack("=4xi4xI4x", index, _ROOT) + nl.text(_KIND, "tbf") + options
    return nl.Message(_NEW_QDISC, body, nl.CREATE | nl.REPLACE)
