"""Installs and reads the filters of the ingress network (core/network/datapath/ingress.py), in its
namespace."""

from __future__ import annotations

from collections.abc import Mapping

from swarmnet.core.network.datapath.layout import VXLAN
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.overlay.classifiers import Direction, put_filter, read_filter


def put(netlink: Netlink, link: str, index: int, code: bytes) -> None:
    """Install the filter of the VXLAN device or of a task's port, and isolate such a port."""
    if link == VXLAN:
        put_filter(netlink, index, Direction.IN, code)
    else:
        put_filter(netlink, index, Direction.OUT, code)
        netlink.execute(rt.set_port(index, isolated=True))


def read(netlink: Netlink, links: Mapping[str, rt.Link]) -> dict[str, bytes]:
    """Return the filters by link. Only the ingress network has one at its VXLAN device."""
    if not (tunnel := read_filter(netlink, links[VXLAN].index, Direction.IN)):
        return {}
    isolated = (link for link in links.values() if link.isolated)
    return {VXLAN: tunnel} | {link.name: read_filter(netlink, link.index, Direction.OUT) for link in isolated}
