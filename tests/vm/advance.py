"""Move the sequence numbers of all live SAs to one host: `advance.py ITS_ADDRESS NUMBER OWN_ADDRESS`."""

import struct
import sys

from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import (
    NETLINK_XFRM,
    REPLACE,
    Message,
    Netlink,
    attribute,
    family_of,
    packed,
)

_NEW_AE, _REPLAY_ESN, _ESP = 0x1E, 23, 50


def advance_sas(netlink: Netlink, address: str, number: int, *, sending: bool) -> None:
    """Set the last number sent or received. This also clears the replay window."""
    high, low = divmod(number, 1 << 32)
    numbers = (low, 0, high, 0) if sending else (0, low, 0, high)
    state = attribute(_REPLAY_ESN, struct.pack("=6I512x", 128, *numbers, 4096))
    for sa, _ in xfrm.list_sas(netlink):
        if sa.destination == address:
            id_ = struct.pack("=16s4sHB25x", packed(address), sa.spi.to_bytes(4), family_of(address), _ESP)
            netlink.execute(Message(_NEW_AE, id_ + state, REPLACE))


if __name__ == "__main__":
    advance_sas(Netlink(NETLINK_XFRM), sys.argv[1], int(sys.argv[2]), sending=sys.argv[3] != sys.argv[1])
