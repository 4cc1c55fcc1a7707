"""What stops traffic while its restriction cannot be installed. All of it works without netfilter.

Each function acts on the calling thread's namespace, and raises OSError.
"""

from collections.abc import Sequence
from contextlib import closing
from ipaddress import ip_network
from typing import Final

from swarmnet.core.text.cidr import subnet_of
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.links import BRIDGE

_EVERYWHERE: Final = ("0.0.0.0/0", "::/0")


def from_outside(is_cut: bool, subnets: Sequence[str] = ()) -> None:
    """Prohibit, or permit again, the default routes and the routes to `subnets`.

    Two halves of a route take precedence over it, and leave the more specific ones of the networks in use.
    """
    halves = [str(half) for each in (*_EVERYWHERE, *subnets) for half in ip_network(each).subnets()]
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        netlink.batch([rt.prohibit_route(each, is_prohibited=is_cut) for each in halves])


def from_bridge(subnets: Sequence[str], is_cut: bool) -> None:
    """Cut a container off from the outside, if it has an address in one of a bridge's `subnets`."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        is_cut = is_cut and any(subnet_of(each.address) in subnets for each in rt.list_addresses(netlink))
    from_outside(is_cut, subnets)


def network(is_cut: bool) -> None:
    """Take a network's bridge down. The plan builds the network again once its policy is in force."""
    if is_cut:
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            if index := rt.index_of(netlink, BRIDGE):
                netlink.execute(rt.set_down(index))
