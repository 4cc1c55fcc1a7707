"""CheckChanges, which runs the handlers of other RPCs on one transaction that is never committed."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NoReturn, cast

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.core.store.calls import NO_CALL, Call
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.specs.warnings import warnings_of
from swarmnet.manager.store import Store

_MAX_CHANGES: Final = 2048


class _Accepted(Exception):
    """Ends a handler at the point where it would commit."""


class _DryRunStore:
    """The part of Store that the handlers use. It collects all writes in one transaction and cannot commit.

    Store is compiled, so it cannot be subclassed.
    """

    def __init__(self, store: Store) -> None:
        self.state, self.now = store.state, store.now
        self.transaction = Transaction(store.state)

    async def transact_at(self, decide: Callable[[Transaction], object], call: Call = NO_CALL) -> NoReturn:
        decide(self.transaction)
        raise _Accepted

    transact = transact_unconfirmed = transact_at


class DryRunHandlers(HandlerGroup):
    async def CheckChanges(
        self, request: control.CheckChangesRequest, context: object
    ) -> control.CheckChangesResponse:
        if len(request.changes) > _MAX_CHANGES:
            raise InvalidArgument(f"{len(request.changes)} changes are above the limit of {_MAX_CHANGES}")
        store = _DryRunStore(self._store)
        handlers, transaction = (
            type(self)(replace(self._context, store=cast("Store", store))),
            store.transaction,
        )
        warned: dict[str, set[str]] = {}
        for change in request.changes:
            await _check(handlers, change, context)
            name = change.create_service.spec.name or change.update_service.spec.name
            if name and (warnings := _warnings(transaction, name)):
                warned[name] = warnings
            await asyncio.sleep(0)
        response = control.CheckChangesResponse()
        for name, warnings in warned.items():
            response.obsolete_warnings.extend(sorted(warnings - _warnings(transaction, name)))
            await asyncio.sleep(0)
        return response


async def _check(handlers: HandlerGroup, change: control.PlannedChange, context: object) -> None:
    """Run a change's handler. Prefix its error with what the change is."""
    if (kind := change.WhichOneof("request")) is None:
        raise InvalidArgument("a change is empty, or unknown to this manager's release")
    request: Any = getattr(change, kind)
    if getattr(request, "request_id", ""):
        raise InvalidArgument("a change that is only checked cannot have a request_id")
    try:
        with suppress(_Accepted):
            await getattr(handlers, kind.title().replace("_", ""))(request, context)
    except SwarmnetError as error:
        name = getattr(getattr(request, "spec", request), "name", "") or getattr(request, "ref", "")
        error.message = f"cannot {kind.replace('_', ' ')} {name}: {error.message}"
        raise


def _warnings(transaction: Transaction, name: str) -> set[str]:
    services = transaction.named(types.Service, name)
    return {warning for service in services for warning in warnings_of(transaction, service.spec)}
