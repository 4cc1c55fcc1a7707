"""The packets to UDP port 4500 that are a worker's own, on a host where another program may have the port."""

from typing import Final, NamedTuple

from swarmnet.core.limits import FALLBACK_SOURCE_PORT, FIRST_LANE_PORT, MAX_LANES
from swarmnet.core.network.datapath.desired import Desired, Fallback

LANE_PORTS: Final = range(FIRST_LANE_PORT, FIRST_LANE_PORT + MAX_LANES)


class Steered(NamedTuple):
    """Those from the fallback's port, from the ports of `lanes`, and from any port of `routers`.

    `routers` are the IPv4 addresses of the peers behind NAT with which the fallback is prepared.
    """

    lanes: bool = False
    routers: tuple[str, ...] = ()

    def takes(self, source: str, port: int) -> bool:
        return port == FALLBACK_SOURCE_PORT or (self.lanes and port in LANE_PORTS) or source in self.routers


def steered_of(desired: Desired) -> Steered:
    peers = (peer for each in desired.networks if each.encrypted for peer in each.peers if peer.translated)
    routers = {e.address for e in peers if e.fallback is not Fallback.NONE and ":" not in e.address}
    return Steered(any(each.lanes for each in desired.networks), tuple(sorted(routers)))
