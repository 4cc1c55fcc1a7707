"""The totals that a worker reports in place of single tunnels."""

from collections.abc import Collection

from swarmnet.api.v1 import encryption_pb2 as encryption


def sums_of(tunnels: Collection[encryption.Tunnel]) -> encryption.TunnelSums:
    broken = {
        each.peer_node_id for each in tunnels if not (each.HasField("outbound") and each.HasField("inbound"))
    }
    return encryption.TunnelSums(
        epochs=sorted({each.epoch for each in tunnels}),
        tunnels=len(tunnels),
        whole_peers=len({each.peer_node_id for each in tunnels} - broken),
        replayed=sum(each.inbound.replayed + each.inbound.outside_window for each in tunnels),
        not_authentic=sum(each.inbound.not_authentic for each in tunnels),
    )
