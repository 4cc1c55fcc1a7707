"""How one call of a program becomes several: when it is begun again, and how a large answer comes in pages.
Times are given, in seconds.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Final, Generic

from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.control import A, Q, Rpc
from swarmnet.client.failures import NotSent
from swarmnet.core.errors import (
    Conflict,
    DeadlineExceeded,
    NoLeader,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)

TIMEOUT_S: Final = 10.0
UNDONE: Final = (NotSent, NoLeader, NotLeader)
"""Errors of calls that surely changed nothing."""
PASSING: Final = (Unavailable, OutcomeUnknown)
_SETTLES_NOTHING: Final = (Unavailable, OutcomeUnknown, DeadlineExceeded, ResourceExhausted, NotFound)
"""Errors after which what an earlier try left open may still take effect."""
_FIRST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 0.5

PAGE_SIZE: Final = 10_000
"""The largest page to ask for. The managers make pages as small as they need them."""
_BEGINNINGS: Final = 5


class Tries:
    """The attempts of one call. `request` is the same each time, with a request id where it can have one."""

    def __init__(self, rpc: Rpc[Any, Any], request: Message, ends_at: float) -> None:
        self.rpc = rpc
        self.request = _encoded(rpc, request)
        self.ends_at = ends_at
        self.failed = 0
        """How many have failed, for a program that counts them."""
        self._pause_s = _FIRST_PAUSE_S
        self._open: SwarmnetError | None = None

    def pause_after(self, error: SwarmnetError, now: float) -> float:
        """How long to wait before the next try; or raises what the caller is to know.

        OutcomeUnknown when it may have taken effect, and this cannot be told; else the managers' own error,
        or Unavailable when there is none to be reached.
        """
        if not self.rpc.reads and isinstance(error, PASSING) and not isinstance(error, UNDONE):
            self._open = error
        repeatable = isinstance(error, UNDONE) or (self.rpc.repeatable and isinstance(error, PASSING))
        if not repeatable or now + self._pause_s >= self.ends_at:
            raise self._verdict(error) from None
        pause_s, self._pause_s = self._pause_s, min(2 * self._pause_s, _LONGEST_PAUSE_S)
        return pause_s

    def _verdict(self, error: SwarmnetError) -> SwarmnetError:
        open_ = error if isinstance(error, DeadlineExceeded) and not self.rpc.reads else self._open
        if open_ is None or not isinstance(error, _SETTLES_NOTHING):
            return error
        return OutcomeUnknown(
            f"{self.rpc.name} may or may not have taken effect: {open_.message}",
            hint="Look first, or repeat it with the same request id.",
        )


def _encoded(rpc: Rpc[Any, Any], request: Any) -> bytes:
    """The request's bytes, with a request id where it can have one."""
    if not rpc.takes_id or request.request_id:
        return bytes(request.SerializeToString())
    ours = type(request)()
    ours.CopyFrom(request)
    ours.request_id = os.urandom(12).hex()
    return bytes(ours.SerializeToString())


class Place:
    """How far a watch has been told. `request` asks any manager to go on from there."""

    def __init__(
        self, kinds: Sequence[control.ObjectKind.ValueType], after: int, patience_s: float, now: float
    ) -> None:
        self.request = control.WatchRequest(kinds=kinds, after=after, bookmark=True)
        self._patience_s = patience_s
        self._heard_at, self._pause_s = now, _FIRST_PAUSE_S

    def told(self, event: control.WatchEvent, now: float) -> None:
        self._heard_at, self._pause_s = now, _FIRST_PAUSE_S
        self.request.after = event.index or self.request.after
        self.request.bookmark = False

    def pause_after(self, error: SwarmnetError, now: float) -> float:
        """How long to wait before the next try; raises the error when nobody has answered for too long."""
        if not isinstance(error, PASSING) or now + self._pause_s > self._heard_at + self._patience_s:
            raise error
        pause_s, self._pause_s = self._pause_s, min(2 * self._pause_s, _LONGEST_PAUSE_S)
        return pause_s


class Pages(Generic[Q, A]):
    """`request` is the next one to make, until `take` has returned the whole answer; or the one page that the
    caller asks for. 0.1.0 managers return everything in one page."""

    def __init__(self, rpc: Rpc[Q, A], request: Q) -> None:
        self._rpc = rpc
        asked: Any = type(request)()
        asked.CopyFrom(request)
        self._is_one = bool(asked.page_size or asked.page_token)
        asked.page_size = asked.page_size if self._is_one else PAGE_SIZE
        self.request = asked
        self._taken: list[bytes] = []
        self._left = _BEGINNINGS

    def take(self, page: bytes) -> A | None:
        """The whole answer; None if there are more pages."""
        answer: Any = self._rpc.answer.FromString(page)
        if self._is_one:
            return answer  # type: ignore[no-any-return]
        self.request.page_token = answer.next_page_token
        if not self._taken and not answer.next_page_token:
            return answer  # type: ignore[no-any-return]
        self._taken.append(page)
        if answer.next_page_token:
            return None
        # Messages in a row are one that has all of theirs (protobuf.dev, Encoding).
        answer = self._rpc.answer.FromString(b"".join(self._taken))
        answer.ClearField("next_page_token")
        return answer  # type: ignore[no-any-return]

    def begin_again(self, error: Conflict) -> None:
        """Begins with the first page again, as so much has changed that the next one cannot be told. Raises
        the error after some times."""
        self._left -= 1
        if not self._left or not self._taken:
            raise error
        self._taken.clear()
        self.request.page_token = ""
