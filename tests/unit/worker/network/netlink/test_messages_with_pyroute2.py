"""Hand-packed netlink messages, checked against pyroute2's independent decoder."""

import struct
from typing import Any

from pyroute2.netlink.rtnl.ndmsg import ndmsg

from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink.netlink import Message

MAC = "02:42:0a:00:01:02"


def read(message: Message, kind: Any) -> Any:
    header = struct.pack("=IHHII", 16 + len(message.body), message.type, message.flags, 1, 0)
    decoded = kind(header + message.body)
    decoded.decode()
    return decoded


def test_forwarding_and_arp_entries_decode() -> None:
    entry = read(entries.new_remote_mac(4, MAC, "10.133.0.2"), ndmsg)
    assert (entry["ifindex"], entry.get_attr("NDA_LLADDR"), entry.get_attr("NDA_DST")) == (
        4,
        MAC,
        "10.133.0.2",
    )
    neighbour = read(entries.new_arp(4, "10.0.1.2", MAC), ndmsg)
    assert (neighbour.get_attr("NDA_DST"), neighbour.get_attr("NDA_LLADDR")) == ("10.0.1.2", MAC)
