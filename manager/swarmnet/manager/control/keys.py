"""Key scopes: which epochs there are, who holds them, and rotations on request."""

from __future__ import annotations

from functools import partial
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.entitlement import entitled
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control import lookup
from swarmnet.manager.control.noun import Noun
from swarmnet.manager.control.paging import listed
from swarmnet.manager.network.keymanager import request_rotation

_AT_ONCE: Final = 100
"""Scopes that one command asks to rotate."""


class KeyNoun(Noun):
    async def ListKeys(self, request: control.ListKeysRequest, context: object) -> control.ListKeysResponse:
        async def get(id_: str) -> control.ListKeysResponse | None:
            scope = self._store.state.get(types.KeyScope, id_)
            return None if scope is None else control.ListKeysResponse(keys=[self._key_view(scope)])

        ids = self._store.state.ids(types.KeyScope)
        return await listed(request, control.ListKeysResponse, ids, get)

    def _key_view(self, scope: types.KeyScope) -> control.KeyView:
        network = self._store.state.get(types.Network, scope.meta.id)
        return control.KeyView(
            scope=scope,
            name=network.name if network is not None else scope.meta.id,
            entitled=sorted(entitled(self._store.state, scope.meta.id)),
            waiting_for=sorted(self._context.waiting_for(scope.meta.id)),
        )

    async def RotateKeys(
        self, request: control.RotateKeysRequest, context: object
    ) -> control.RotateKeysResponse:
        """Rotates in several commands: all scopes together may be too much for one."""
        answer = control.RotateKeysResponse()
        meant = _meant(Transaction(self._store.state), request.ref)
        for first in range(0, len(meant), _AT_ONCE):
            ask = partial(request_rotation, scope_ids=meant[first : first + _AT_ONCE], reason="requested")
            answer.scopes.extend(await self._store.transact(ask))
        return answer


def _meant(transaction: Transaction, ref: str) -> list[str]:
    if not ref:
        return transaction.ids(types.KeyScope)
    return [ref] if ref == GOSSIP_SCOPE else [lookup.network(transaction, ref).meta.id]
