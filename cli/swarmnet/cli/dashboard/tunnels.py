"""A compact summary of each network's tunnel mesh: the common state, plus the exceptions.

Three hundred nodes have 44,850 tunnels per network, and nearly always all are in the same state.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import combinations
from typing import Final, Literal, NamedTuple, TypeAlias, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard.snapshot import memoized

TunnelState: TypeAlias = Literal["ok", "changing", "broken", "unknown", "clear"]
"""The state of a tunnel.

- ok: each end can decrypt what the other sends.
- changing: the same, during a key rotation.
- broken: one end cannot decrypt what the other sends.
- unknown: one end did not respond.
- clear: the network is not encrypted.
"""

Other: TypeAlias = tuple[int, int, int, TunnelState]


class Mesh(TypedDict):
    network: str
    """The network ID."""
    nodes: list[str]
    """IDs of the nodes with tasks on the network. Each pair of them has a tunnel."""
    epoch: int
    """The key epoch that most tunnels send with, or 0."""
    state: TunnelState
    """The state of most tunnels."""
    others: list[Other]
    """The tunnels that differ from the majority: two indexes into `nodes`, the epoch and the state."""


class _Tunnel(NamedTuple):
    epoch: int
    state: TunnelState


class _End(NamedTuple):
    """The IPsec state of one network on one node."""

    sending: int
    guarded: bool
    epochs: frozenset[int]
    """Epochs for which the node's totals show that it has all SAs with all peers."""
    outbound: frozenset[tuple[str, int]]
    """(peer, epoch) of each SA that is not in `epochs`."""
    inbound: frozenset[tuple[str, int]]

    def sends_to(self, peer: str) -> bool:
        return self.guarded and (self.sending in self.epochs or (peer, self.sending) in self.outbound)

    def decrypts(self, peer: str, epoch: int) -> bool:
        return epoch in self.epochs or (peer, epoch) in self.inbound


_ROTATING: Final = (types.ROTATION_PHASE_PREPARE, types.ROTATION_PHASE_SWITCH)


@memoized
def meshes(
    networks: Sequence[types.Network],
    scopes: Sequence[control.KeyView],
    tasks: Sequence[types.Task],
    answer: control.GetEncryptionResponse | None,
) -> list[Mesh]:
    """Return a mesh for each network that has nodes, in order. `answer` is None before the first poll."""
    ends, unresponsive = _ends(answer)
    keys = {each.scope.meta.id: each for each in scopes}
    holders = _holders(tasks)
    result = []
    others: list[Other]
    for network in networks:
        id_ = network.meta.id
        if not network.encrypted:
            nodes, usual, others = sorted(holders[id_]), _Tunnel(0, "clear"), []
        else:
            nodes = sorted(keys[id_].entitled) if id_ in keys else []
            rotating = id_ in keys and keys[id_].scope.phase in _ROTATING
            usual, others = _tunnels(nodes, ends.get(id_, {}), unresponsive, rotating=rotating)
        if nodes:
            result.append(Mesh(network=id_, nodes=nodes, epoch=usual.epoch, state=usual.state, others=others))
    return result


def _holders(tasks: Iterable[types.Task]) -> Mapping[str, set[str]]:
    """Return the IDs of the nodes with live tasks on each network."""
    holders: dict[str, set[str]] = defaultdict(set)
    for task in tasks:
        if task.node_id and task.state <= types.TASK_STATE_RUNNING and not task.unreachable:
            for attachment in task.attachments:
                holders[attachment.network_id].add(task.node_id)
    return holders


@memoized
def _ends(
    answer: control.GetEncryptionResponse | None,
) -> tuple[Mapping[str, Mapping[str, _End]], frozenset[str] | None]:
    """Return the IPsec state by network and node, and the unresponsive nodes (None before the first poll)."""
    if answer is None:
        return {}, None
    ends: dict[str, dict[str, _End]] = defaultdict(dict)
    for node in answer.nodes:
        for network in node.networks:
            ends[network.network_id][node.node_id] = _end(network)
    return ends, frozenset(each.node_id for each in answer.nodes if each.error)


def incomplete_networks(scopes: Sequence[control.KeyView], sums: control.GetEncryptionResponse) -> list[str]:
    """Return the IDs of networks on which a node lacks SAs, or has more or fewer peers than expected."""
    peers = {each.scope.meta.id: len(each.entitled) - 1 for each in scopes}
    network_ids = {
        network.network_id
        for node in sums.nodes
        for network in node.networks
        if network.HasField("sums") and network.sums.whole_peers != peers.get(network.network_id, 0)
    }
    return sorted(network_ids & peers.keys())


def with_details(
    sums: control.GetEncryptionResponse, details: control.GetEncryptionResponse, of: Collection[str]
) -> control.GetEncryptionResponse:
    """Add the per-tunnel IPsec `details` of the networks in `of` to the totals `sums`, and return `sums`.

    The key epochs in those networks' totals are cleared, because they are unreliable there.
    """
    known = {(node.node_id, each.network_id): each for node in details.nodes for each in node.networks}
    for node in sums.nodes:
        for network in node.networks:
            if network.network_id in of:
                network.sums.ClearField("epochs")
                if (detailed := known.get((node.node_id, network.network_id))) is not None:
                    network.MergeFrom(detailed)
    return sums


def _end(network: encryption.NetworkEncryption) -> _End:
    if not network.tunnels:
        return _End(
            network.sending, network.guarded, frozenset(network.sums.epochs), frozenset(), frozenset()
        )
    known = [(each, (each.peer_node_id, each.epoch)) for each in network.tunnels]
    outbound = frozenset([key for each, key in known if each.HasField("outbound")])
    inbound = frozenset([key for each, key in known if each.HasField("inbound")])
    return _End(network.sending, network.guarded, frozenset(), outbound, inbound)


def _tunnels(
    nodes: Sequence[str], ends: Mapping[str, _End], unresponsive: frozenset[str] | None, *, rotating: bool
) -> tuple[_Tunnel, list[Other]]:
    """Return the most common tunnel state, and the tunnels that differ from it."""
    if len(nodes) > 1 and _is_fully_meshed(nodes, ends):
        return _Tunnel(ends[nodes[0]].sending, "changing" if rotating else "ok"), []
    all_ = {
        (i, j): _tunnel(nodes[i], nodes[j], ends, unresponsive, rotating=rotating)
        for i, j in combinations(range(len(nodes)), 2)
    }
    sending = Counter(each.sending for each in ends.values())
    alone = _Tunnel(max(sending, default=0), "unknown" if unresponsive is None else "ok")
    usual = Counter(all_.values()).most_common(1)[0][0] if all_ else alone
    return usual, [(i, j, *each) for (i, j), each in all_.items() if each != usual]


def _is_fully_meshed(nodes: Sequence[str], ends: Mapping[str, _End]) -> bool:
    """Report whether all nodes send with the same epoch and have SAs with each other in both directions.

    This is the usual case, and avoids classifying every pair.
    """
    if not ends.keys() >= set(nodes) or len({ends[each].sending for each in nodes}) > 1:
        return False
    sending = ends[nodes[0]].sending
    for node in nodes:
        end, peers = ends[node], {(each, sending) for each in nodes if each != node}
        known = sending in end.epochs or (peers <= end.outbound and peers <= end.inbound)
        if not (end.guarded and known):
            return False
    return True


def _tunnel(
    a: str, b: str, ends: Mapping[str, _End], unresponsive: frozenset[str] | None, *, rotating: bool
) -> _Tunnel:
    here, there = ends.get(a), ends.get(b)
    if here is None or there is None:
        known = here or there
        no_data = unresponsive is None or a in unresponsive or b in unresponsive
        return _Tunnel(known.sending if known else 0, "unknown" if no_data else "broken")
    epoch = min(here.sending, there.sending)
    if not (_can_deliver(a, here, b, there) and _can_deliver(b, there, a, here)):
        return _Tunnel(epoch, "broken")
    return _Tunnel(epoch, "changing" if rotating or here.sending != there.sending else "ok")


def _can_deliver(source: str, here: _End, destination: str, there: _End) -> bool:
    """Report whether the source encrypts its packets to the destination, and the destination can decrypt
    them.
    """
    return here.sends_to(destination) and there.decrypts(source, here.sending)
