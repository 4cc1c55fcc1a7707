"""RPCs that list key scopes (their epochs and entitled nodes) and request key rotations."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.down_holders import describe_standing, urgency
from swarmnet.core.network.keys.entitlement import entitled, holders, may_hold_networks
from swarmnet.core.network.keys.rotation import terms_of
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.network.keys.standing import is_up, standing
from swarmnet.core.store.key_reasons import KeyReason
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.paging import by_creation, list_page
from swarmnet.manager.network.keymanager import request_rotation
from swarmnet.manager.specs import lookup

_BATCH_SIZE: Final = 100
"""The maximum number of scopes whose rotation one Raft command requests."""


class KeyHandlers(HandlerGroup):
    async def ListKeys(self, request: control.ListKeysRequest, context: object) -> control.ListKeysResponse:
        def get(id_: str) -> control.ListKeysResponse | None:
            scope = self._store.state.get(types.KeyScope, id_)
            return None if scope is None else control.ListKeysResponse(keys=[self._key_view(scope)])

        ids = self._store.state.ids(types.KeyScope)
        return await list_page(
            request, control.ListKeysResponse, ids, get, by_creation(self._store.state, types.KeyScope)
        )

    def _key_view(self, scope: types.KeyScope) -> control.KeyView:
        network = self._store.state.get(types.Network, scope.meta.id)
        return control.KeyView(
            scope=scope,
            name=network.name if network is not None else scope.meta.id,
            entitled=sorted(entitled(self._store.state, scope.meta.id)),
            waiting_for=sorted(self._context.waiting_for(scope.meta.id)),
            down=_down_holders(self._store.state, scope, holders(self._store.state, scope.meta.id)),
            encrypts_traffic=network is not None and needs_esp(network),
        )

    async def RotateKeys(
        self, request: control.RotateKeysRequest, context: object
    ) -> control.RotateKeysResponse:
        """Request key rotations in batches, because all scopes may not fit in one Raft command."""
        response = control.RotateKeysResponse()
        selected = _selected_scopes(Transaction(self._store.state), request.ref)
        for batch in batched(selected, _BATCH_SIZE, strict=False):
            rotate = partial(request_rotation, scope_ids=batch, reason=KeyReason.REQUESTED)
            response.scopes.extend(await self._store.transact(rotate))
        return response


def _selected_scopes(transaction: Transaction, ref: str) -> list[str]:
    if not ref:
        return transaction.ids(types.KeyScope)
    return [ref] if ref == GOSSIP_SCOPE else [lookup.network(transaction, ref).meta.id]


def _down_holders(
    state: State, scope: types.KeyScope, nodes: Sequence[types.Node]
) -> Iterator[control.DownHolder]:
    stand = standing(scope, nodes, terms_of(state.cluster()).deadline_s)
    for node in sorted((e for e in nodes if e.meta.id not in stand.up), key=lambda each: each.meta.id):
        if (id_ := node.meta.id) in stand.cut_off or id_ in stand.keeping:
            until = stand.keeping.get(id_)
            yield control.DownHolder(
                node_id=id_,
                hostname=node.hostname,
                cut_off=id_ in stand.cut_off,
                keeps_until=None if until is None else stamp(until),
            )


def missed_key_hint(state: State, task: types.Task) -> str:
    """Return a hint for a live task whose node has missed a key of its networks, or is down and will."""
    node = state.peek(types.Node, task.node_id) if task.state <= types.TASK_STATE_RUNNING else None
    if node is None:
        return ""
    down: list[tuple[control.DownHolder, str]] = []
    for network_id in task.spec.networks:
        scope, network = state.get(types.KeyScope, network_id), state.get(types.Network, network_id)
        if scope is None or network is None:
            continue
        if is_up(node):
            if reason := skipped(scope.epochs).get(task.node_id):
                return f"the key of network {network.name} was rotated without this task's node: {reason}"
        elif needs_esp(network) and may_hold_networks(node):
            down += [(each, network.name) for each in _down_holders(state, scope, [node])]
    if not down:
        return ""
    return f"{node.hostname} is {describe_standing(*min(down, key=lambda each: urgency(each[0])))}"
