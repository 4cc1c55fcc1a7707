"""Asks the managers which clients may come in by TCP, and stay. They make the same check as for their own
ports, so a removed client, an unlisted key and a replaced root are refused here, too."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.credentials import CLIENT_ROLE
from swarmnet.client.client import Client
from swarmnet.core.errors import (
    InvalidArgument,
    NotSupportedHere,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.limits import CLOCK_SKEW_S, MAX_CLIENTS
from swarmnet.host.cancellation import Cancellable

ASK_AGAIN_S: Final = 5.0
"""How long an answer of the managers is good: a client that polls costs them one call in that time."""
KEPT_S: Final = 60.0
"""How long their last acceptance counts when they cannot be asked."""
_ANSWER_S: Final = 5.0
_PAUSE_S: Final = 1.0
"""The pause before the managers are listened to again."""


class Peer(NamedTuple):
    """A client of the swarm, with the certificate (DER) that it has shown."""

    id: str
    certificate: bytes


@dataclass(frozen=True, slots=True)
class _Verdict:
    """`refusal`: the message and hint; None if the certificate is accepted."""

    refusal: tuple[str, str] | None
    at: float
    ask_at: float


class Clients:
    """Remembers what the managers said of each certificate. Event loop only."""

    def __init__(self, swarm: Client, clock: Callable[[], float] = time.monotonic) -> None:
        self._swarm = swarm
        self._clock = clock
        self._known: dict[Peer, _Verdict] = {}
        self._revocations = 0
        self._following: defaultdict[Peer, set[Cancellable]] = defaultdict(set)

    async def check(self, peer: Peer) -> None:
        """Unauthenticated if the managers refuse the certificate; Unavailable if none can say."""
        verdict = self._known.get(peer)
        if verdict is None or self._clock() >= verdict.ask_at:
            verdict = await self._ask(peer)
        if verdict.refusal is not None:
            raise _error(verdict.refusal)

    @contextmanager
    def following(self, peer: Peer | None) -> Iterator[None]:
        """Wrap a stream, in its task: Unauthenticated once the managers refuse the certificate. None is no
        client of the swarm's."""
        if peer is None:
            yield
            return
        if (verdict := self._known.get(peer)) is not None and verdict.refusal is not None:
            raise _error(verdict.refusal)
        with Cancellable() as work:
            self._following[peer].add(work)
            try:
                yield
            finally:
                self._following[peer].discard(work)
                if not self._following[peer]:
                    del self._following[peer]

    async def run(self) -> None:
        """Follow removals and root rotations. Never returns."""
        while True:
            with suppress(SwarmnetError):
                await self._listen()
            await asyncio.sleep(_PAUSE_S)

    async def _listen(self) -> None:
        """Asks also for events of a while ago, so that no clock and no break hides one."""
        asked = control.EventsRequest(types=[types.EVENT_TYPE_SWARM], follow=True)
        asked.since.FromNanoseconds(time.time_ns() - CLOCK_SKEW_S * 10**9)
        for peer in list(self._following):
            await self._ask(peer)
        async for event in self._swarm.Events(asked):
            if event.action in ("credentials-remove", "root-rotate"):
                self._revocations += 1
                ids = {each.id for each in event.subjects}
                for peer in {*self._known, *self._following}:
                    if event.action == "root-rotate" or peer.id in ids:
                        await self._revisit(peer)

    async def _revisit(self, peer: Peer) -> None:
        """Drop an acceptance that may be out of date, and ask again for a client that has streams."""
        self._known.pop(peer, None)
        if peer in self._following:
            await self._ask(peer)

    async def _ask(self, peer: Peer) -> _Verdict:
        now, revocations = self._clock(), self._revocations
        try:
            await self._check_at_managers(peer)
            verdict = _Verdict(None, now, now + ASK_AGAIN_S)
        except Unauthenticated as error:
            verdict = _Verdict((error.message, error.hint), now, now + ASK_AGAIN_S)
        except SwarmnetError as error:
            before = self._known.get(peer)
            if before is None or (before.refusal is None and now >= before.at + KEPT_S):
                raise Unavailable(
                    f"no manager says whether client {peer.id} is accepted: {error.message}",
                    hint="Look at `swarmnet status` on a manager.",
                ) from None
            verdict = replace(before, ask_at=self._clock() + ASK_AGAIN_S)
        if verdict.refusal is None and revocations != self._revocations:  # the answer may be older
            return await self._ask(peer)
        self._note(peer, verdict)
        return verdict

    async def _check_at_managers(self, peer: Peer) -> None:
        request = control.CheckClientRequest(certificate_pem=ssl.DER_cert_to_PEM_cert(peer.certificate))
        try:
            await self._swarm.CheckClient(request, timeout_s=_ANSWER_S)
        except (InvalidArgument, NotSupportedHere):  # release 0.2.0 knows only whether a client was removed
            client = await self._swarm.GetClient(control.GetRequest(ref=peer.id), timeout_s=_ANSWER_S)
            if client.removed:
                raise Unauthenticated(
                    f"client {peer.id} is no longer part of this swarm",
                    hint="`swarmnet swarm credentials DIR` on a manager makes a new certificate.",
                ) from None

    def _note(self, peer: Peer, verdict: _Verdict) -> None:
        self._known[peer] = verdict
        if len(self._known) > MAX_CLIENTS:
            del self._known[next(each for each in self._known if each not in self._following)]
        if verdict.refusal is not None:
            for work in self._following.get(peer, ()):
                work.end(_error(verdict.refusal))


def _error(refusal: tuple[str, str]) -> Unauthenticated:
    return Unauthenticated(refusal[0], hint=refusal[1])


def client_of(transport: asyncio.BaseTransport | None) -> Peer | None:
    """Return the swarm's client at the other end; None if it shows no certificate of one."""
    certificate = transport.get_extra_info("peercert") if transport is not None else None
    if transport is None or CLIENT_ROLE not in said_of(certificate, "organizationalUnitName"):
        return None
    return Peer("".join(said_of(certificate, "commonName")), transport.get_extra_info("peercert_der"))


def said_of(certificate: dict[str, Any] | None, what: str) -> list[str]:
    """The values of one field in the certificate's subject."""
    subject = (certificate or {}).get("subject", ())
    return [value for part in subject for name, value in part if name == what]
