"""Warnings about removing a node: its tasks may go on sending plaintext, and peers may go on admitting it."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.node_status import has_left
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.faults.stray_plaintext import STOP_TASKS
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.store.state import State
from swarmnet.core.text.lists import first_few

_MAX_NAMED: Final = 5
_MAX_PEERS: Final = 20


def plaintext_warnings(
    state: State,
    node: types.Node,
    may_have: Callable[[types.Node, types.Network], bool],
    *,
    is_connected: bool,
) -> Iterator[str]:
    """Yield a warning if the node may keep a network in plaintext after its removal.

    Unencrypted networks count too, because nothing waits for the node if they are encrypted later. A
    connected worker should leave at once, so only an encryption in progress is worth a warning.
    """
    if node.role != types.ROLE_WORKER or has_left(node):
        return
    assigned = state.get_index(EndpointIndex).networks_on(node.meta.id)

    def may_send(network: types.Network) -> bool:
        if missed := network.encrypting.missed_node_ids:
            return node.meta.id in missed
        return not network.encrypted and (network.meta.id in assigned or may_have(node, network))

    networks, effects = list(filter(may_send, state.all(types.Network))), []
    if encrypting := [each for each in networks if needs_esp(each)]:
        effects.append(f"on {_names(encrypting)}, which will be reported as encrypted")
    if not is_connected and (plain := [each for each in networks if not needs_esp(each)]):
        effects.append(f"on {_names(plain)}, even after a later encryption")
    if effects:
        host = f"{node.hostname} ({node.data_path_address})"
        yield f"{host} may still run tasks that send plaintext {', and '.join(effects)}. {STOP_TASKS}"


def unaware_peer_warnings(
    state: State,
    node: types.Node,
    may_have: Callable[[types.Node, types.Network], bool],
    is_connected: Callable[[types.Node], bool],
) -> Iterator[str]:
    """Yield a warning that names the workers that cannot learn that `node` loses its keys.

    Endpoints alone do not tell who shares a network, because a silent worker still runs its retired tasks.
    """
    workers = (e for e in state.all(types.Node) if e.role == types.ROLE_WORKER and e.data_path_address)
    silent = [e for e in workers if e.meta.id != node.meta.id and not (is_connected(e) or has_left(e))]
    if not silent or has_left(node):
        return
    endpoints = state.get_index(EndpointIndex)
    assigned = {each.meta.id: endpoints.networks_on(each.meta.id) for each in (node, *silent)}

    def has(worker: types.Node, network: types.Network) -> bool:
        return network.meta.id in assigned[worker.meta.id] or may_have(worker, network)

    if node.role == types.ROLE_MANAGER:
        effect = f"may keep using epoch secrets that {node.hostname} knows"
    else:
        shared = [
            e for e in state.all(types.Network) if has(node, e) and any(has(peer, e) for peer in silent)
        ]
        silent = [peer for peer in silent if any(has(peer, each) for each in shared)]
        effect = f"may keep exchanging traffic with {node.hostname} on {_names(shared)}"
    if silent:
        yield (
            f"{first_few(sorted(each.hostname for each in silent), _MAX_PEERS)} cannot learn of this "
            f"without a connection to the managers, and {effect}. If you do not trust {node.hostname}, "
            "restore that connection, or switch off or isolate either side."
        )


def _names(networks: Sequence[types.Network]) -> str:
    names = sorted(each.name for each in networks)
    more = f" and {len(names) - _MAX_NAMED} more" if names[_MAX_NAMED:] else ""
    return f"{'networks' if names[1:] else 'network'} {', '.join(names[:_MAX_NAMED])}{more}"
