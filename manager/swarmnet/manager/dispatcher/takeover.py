"""Decides whether a new session may replace a worker's current one.

A copy of a worker's certificate must get no secrets while that worker runs. The worker itself proves its
identity (core/identity/session_proof.py) and is admitted immediately. After a reboot it has no proof, just
like the copy. So a hello without proof waits until the worker has had time to answer or to reconnect, and is
refused if it does.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from hmac import compare_digest
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import PermissionDenied
from swarmnet.core.identity.session_proof import is_signed_by
from swarmnet.core.store.state import State
from swarmnet.manager.dispatcher.assignment import heartbeat_period_s
from swarmnet.manager.dispatcher.registration import RETURN_BEATS, RETURN_S
from swarmnet.manager.dispatcher.session import WorkerSession

NEW_LEADER_S: Final = 10.0
"""A worker needs 8 s to notice that its manager's host is gone, and then finds the new leader."""
_POLL_S: Final = 0.1


@dataclass(slots=True)
class _CurrentSession:
    """A worker's current dispatcher session. `life` is its process's random id, known only to managers."""

    session: WorkerSession
    life: bytes
    messages: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)


class Takeovers:
    """Tracks each worker's dispatcher session, and decides whether a new session may replace it."""

    def __init__(self, state: State, monotonic: Callable[[], float]) -> None:
        self._state = state
        self._monotonic = monotonic
        self._current: dict[str, _CurrentSession] = {}
        self._ended_at: dict[str, float] = {}
        self._leading_since = monotonic()

    def begin(self) -> None:
        """Forget when workers' sessions ended, because this manager has just become the leader."""
        self._ended_at.clear()
        self._leading_since = self._monotonic()

    def forget(self, node_id: str) -> None:
        """Drop the record of a node that is no longer a worker."""
        self._ended_at.pop(node_id, None)

    def record_contact(self, session: WorkerSession) -> None:
        """Record that the worker sent a message on its dispatcher stream."""
        if (holder := self._current.get(session.node_id)) is not None and holder.session is session:
            holder.messages += 1
            holder.changed.set()

    @asynccontextmanager
    async def holding(self, session: WorkerSession, hello: dispatcher.Hello) -> AsyncIterator[None]:
        """Make `session` the worker's current dispatcher session while the context lasts.

        Raise PermissionDenied if the hello does not prove that it comes from the registered worker, and the
        existing session still answers.
        """
        node_id = session.node_id
        await self._wait_for_turn(node_id, hello)
        holder = self._current[node_id] = _CurrentSession(session, hello.life)
        try:
            yield
        finally:
            if self._current.get(node_id) is holder:
                del self._current[node_id]
                if self._state.get(types.Node, node_id) is not None:
                    self._ended_at[node_id] = self._monotonic()
            holder.changed.set()

    async def _wait_for_turn(self, node_id: str, hello: dispatcher.Hello) -> None:
        node = self._state.get(types.Node, node_id)
        if node is None or node.role != types.ROLE_WORKER:
            return  # it only gets a Removed message
        holder = self._current.get(node_id)
        if holder is not None and holder.life and compare_digest(holder.life, hello.life):
            return
        if is_signed_by(hello, node.signing_key):
            return
        while True:
            if (holder := self._current.get(node_id)) is not None:
                if await self._is_silent(holder):
                    return
            elif self._may_reconnect(node_id):
                await asyncio.sleep(_POLL_S)
            else:
                return

    async def _is_silent(self, holder: _CurrentSession) -> bool:
        """Probe a worker's current session, and report whether it stays open without answering.

        Raise PermissionDenied if it answers: the new session then comes from a copy of the certificate.
        """
        node_id, messages = holder.session.node_id, holder.messages
        holder.changed.clear()
        holder.session.ask(dispatcher.Question())
        with suppress(TimeoutError):
            async with asyncio.timeout(self._answer_s()):
                await holder.changed.wait()
        if holder.messages > messages:
            raise PermissionDenied(
                f"node {node_id} has a session that still answers, and another process has its certificate",
                hint="If this host is a copy: `swarmnet swarm leave --force` here, then join again. If the "
                f"certificate was stolen: `swarmnet node rm --force {node_id}` on a manager.",
            )
        return self._current.get(node_id) is holder

    def _may_reconnect(self, node_id: str) -> bool:
        """Report whether a worker that signs its hellos still has time to reconnect to this leader."""
        node = self._state.get(types.Node, node_id)
        if node is None or not node.signs_hello or node.state == types.NODE_STATE_DOWN:
            return False
        if (ended_at := self._ended_at.get(node_id)) is not None:
            return self._monotonic() < ended_at + self._answer_s()
        return self._monotonic() < self._leading_since + NEW_LEADER_S

    def _answer_s(self) -> float:
        return min(RETURN_S, RETURN_BEATS * heartbeat_period_s(self._state.cluster()))
