"""A network's VXLAN devices and their forwarding entries. There are two while it is being encrypted.

Both then know every remote endpoint, and the bridge's entry chooses the one that sends. A locked port would
accept a MAC only from that device, so both are unlocked. They are isolated, so that no frame passes from one
to the other, except on the ingress network, where they would then not reach the tasks' isolated ports.
"""

import errno
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from swarmnet.core.network.datapath.layout import VXLAN, VXLAN_NAMES, Forward, NetworkLinks, Via
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Message, Netlink, NetlinkError


def find(netlink: Netlink) -> list[rt.Link]:
    """Return a network's VXLAN devices in any state, the plain one of two last."""
    return _ordered(filter(None, (rt.find_link(netlink, each) for each in VXLAN_NAMES)))


def require(netlink: Netlink) -> list[rt.Link]:
    """Return a network's VXLAN devices that are up on its bridge. Raise NetlinkError if there is none."""
    if not (found := [each for each in find(netlink) if each.up and each.master]):
        raise NetlinkError(errno.ENODEV, f"there is no link {VXLAN}")
    return found


def working(present: Mapping[str, rt.Link], bridge: int) -> list[rt.Link]:
    """Return the VXLAN devices among a network's links that pass frames, the plain one of two last."""
    found = (present[each] for each in VXLAN_NAMES if each in present)
    return _ordered(each for each in found if each.up and each.proxy and each.master == bridge)


def _ordered(devices: Iterable[rt.Link]) -> list[rt.Link]:
    return sorted(devices, key=lambda each: settings_of(each).encrypted, reverse=True)


def wanted_devices(links: NetworkLinks) -> list[NetworkLinks]:
    """Return the settings of each VXLAN device, the plain one of two first, which so gets the first name."""
    main = replace(links, plain_port=0)
    return (
        [replace(main, port=links.plain_port, checksum=True), replace(main, bound=True)]
        if links.plain_port
        else [main]
    )


def settings_of(device: rt.Link) -> NetworkLinks:
    return NetworkLinks(device.vni, device.port, device.local, device.mtu, device.checksum, device.learning)


def links_of(devices: Sequence[rt.Link], present: Mapping[str, rt.Link]) -> NetworkLinks:
    """Return the settings of a network's working `devices`, given all its links.

    They equal no desired state if the second device is unfinished, or disagrees with the first.
    """
    links = replace(settings_of(devices[0]), has_second_name=VXLAN_NAMES[1] in present)
    if len(devices) == 1:
        return replace(links, plain_port=-1) if present.keys() >= {*VXLAN_NAMES} else links
    links = replace(links, plain_port=devices[1].port, bound=devices[1].learning)
    agree = wanted_devices(links) == [settings_of(each) for each in reversed(devices)]
    return links if agree else replace(links, plain_port=-1)


def port_options(links: NetworkLinks) -> dict[str, bool]:
    """Return the arguments of `set_port` for a network's VXLAN devices."""
    return {"locked": not links.plain_port, "isolated": bool(links.plain_port) and not links.is_ingress}


def put_forward(devices: Sequence[rt.Link], forward: Forward) -> Iterator[Message]:
    """Yield the messages that add or move a forwarding entry, each MAC before its ARP entry."""
    sender = devices[-1 if forward.via is Via.PLAIN else 0]
    for each in devices:
        yield entries.new_remote_mac(each.index, forward.mac, forward.vtep, in_bridge=each is sender)
        yield entries.new_arp(each.index, forward.ip, forward.mac)


def drop_forward(devices: Sequence[rt.Link], forward: Forward) -> Iterator[Message]:
    """Yield the messages that delete a forwarding entry. Some of them may find nothing."""
    for each in devices:
        yield from (
            entries.delete_arp(each.index, forward.ip),
            entries.delete_remote_mac(each.index, forward.mac),
        )
        if len(devices) > 1:  # the previous message fails as a whole for the device that does not send
            yield entries.delete_remote_mac(each.index, forward.mac, in_bridge=False)


def read_forwards(
    devices: Sequence[rt.Link],
    arp: Iterable[entries.Neighbour],
    macs: Iterable[entries.Neighbour],
    at_ports: Mapping[int, set[str]],
) -> dict[str, Forward]:
    """Return each remote endpoint's IP, MAC and VTEP, from the devices' static ARP entries, by IP.

    `vtep` is "" if the device that should send lacks an entry. `at_ports` has the bridge's MACs by port.
    """
    vias = dict(zip((each.index for each in devices), (Via.MAIN, Via.PLAIN), strict=False))
    vteps = {
        (each.link, each.mac): each.ip
        for each in macs
        if each.link in vias and each.static and not each.master and each.ip
    }
    resolved = {(each.link, each.ip): each.mac for each in arp if each.link in vias and each.static}
    forwards: dict[str, Forward] = {}
    for (link, ip), mac in resolved.items():
        if mac not in at_ports[link]:
            forwards.setdefault(ip, Forward(ip, mac, ""))
            continue
        vtep = vteps.get((link, mac), "")
        is_whole = len(vias) == 1 or all(
            (resolved.get((e, ip)), vteps.get((e, mac))) == (mac, vtep) for e in vias
        )
        forwards[ip] = Forward(ip, mac, vtep, vias[link] if is_whole else Via.INCOMPLETE)
    return forwards
