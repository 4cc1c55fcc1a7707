"""Warnings about removing a worker whose tasks may go on sending plaintext."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.node_status import has_left
from swarmnet.core.network.encrypting import needs_esp
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.stray_plaintext import STOP_TASKS
from swarmnet.core.store.state import State

_MAX_NAMED: Final = 5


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


def _names(networks: Sequence[types.Network]) -> str:
    names = sorted(each.name for each in networks)
    more = f" and {len(names) - _MAX_NAMED} more" if names[_MAX_NAMED:] else ""
    return f"{'networks' if names[1:] else 'network'} {', '.join(names[:_MAX_NAMED])}{more}"
