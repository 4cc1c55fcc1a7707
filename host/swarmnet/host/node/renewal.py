"""Keeps a node's certificate: renewed in time, of the root that issues, and known to the managers.

A certificate is renewed at a random point between 50% and 80% of its life, and whenever another root issues.
A manager that is asked says what to trust; assignments and a manager's own state only tell when to ask.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final, Protocol, TypeVar

import structlog

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Internal, SwarmnetError, Unauthenticated, Unavailable
from swarmnet.core.identity.certificates import digest_of, is_anchored
from swarmnet.core.identity.session_proof import renewal_message
from swarmnet.host.node.channel import ask_any, node_channel
from swarmnet.host.node.enrol import granted, make_probe, presented_certificate
from swarmnet.host.node.identity import Identity, make_request

log = structlog.get_logger()

T = TypeVar("T")
CALL_S: Final = 10.0
_LONGEST_SLEEP_S: Final = 3600.0
"""The managers are asked at least so often."""
_LOOK_S: Final = 30.0
"""The clock is looked at so often: it may be set, and a host that sleeps counts none of it as waiting."""
_RETRY_S: Final = (0.5, 60.0)
_SPREAD_S: Final = 1.0
"""All nodes hear of new roots at once: they do not all come back at once."""
_TURNS: Final = 5


class Files(Protocol):
    def save(self, identity: Identity) -> None:
        """It is on disk when this returns."""


class Renewal:
    """Holds the identity in use. New connections take what it is then; a running one stays.

    `managers` gives host:port of those to ask. `key_derivation`: what this node's release understands, if the
    managers are to know. `sign` signs with a worker's key of this boot.
    """

    def __init__(
        self,
        identity: Identity,
        files: Files,
        managers: Callable[[], Iterable[str]],
        rng: random.Random,
        *,
        key_derivation: types.KeyDerivation.ValueType = types.KEY_DERIVATION_EPOCH,
        sign: Callable[[bytes], bytes] = lambda message: b"",
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.identity = identity
        self._files = files
        self._managers = managers
        self._rng = rng
        self._key_derivation = key_derivation
        self._now = now
        self._sign = sign
        self._point = rng.random()
        self._key_is_to_go = False
        self._cluster_version: int | None = None
        self._wake = asyncio.Event()
        self._one_at_a_time = asyncio.Lock()

    def valid_identity(self) -> Identity:
        """To connect with. Unauthenticated once it has expired: no manager would believe it."""
        if (expired := self.identity.expires_at()) <= self._now():
            raise Unauthenticated(
                f"this node's certificate expired at {expired:%Y-%m-%d %H:%M} UTC: set the host's clock if "
                "it is wrong, else `swarmnet swarm leave` here and join again",
                hint=f"`swarmnet node rm {self.identity.node_id}` on a manager takes the old node out.",
            )
        return self.identity

    async def explain(self, address: str, error: Unavailable) -> SwarmnetError:
        """Why there is no connection to a manager: whether its certificate is of a root unknown here."""
        try:
            shown = await presented_certificate(address, await asyncio.to_thread(make_probe))
            known = is_anchored(shown, self.identity.root_pem)
        except (Unavailable, ValueError):
            return error
        if known:
            return error
        return Unauthenticated(
            f"the manager at {address} has a certificate of a root that this node does not know: it is of "
            "another swarm, or this node was removed and the root replaced since. `swarmnet swarm leave` "
            "here, then join again"
        )

    def hear_of_roots(self, roots_pem: bytes) -> None:
        """What the newest assignment says, or the state here."""
        if roots_pem and roots_pem != self.identity.root_pem:
            self.ask_soon()

    def hear_of_version(self, cluster_version: int) -> None:
        """Report the certificate when the cluster version rises: the managers may list keys from then on."""
        if self._cluster_version is not None and cluster_version > self._cluster_version:
            self.ask_soon()
        self._cluster_version = cluster_version

    def ask_soon(self) -> None:
        """The managers may have something to say, or to hear."""
        self._wake.set()

    async def run(self) -> None:
        """Never returns. A failed renewal is logged and tried again, at growing intervals."""
        pause_s = _RETRY_S[0]
        while True:
            before = self.identity.certificate_pem
            try:
                await self.keep()
                if self._left_s() > 0:
                    pause_s = _RETRY_S[0]
                    await self._until_due()
                    continue
                if self.identity.certificate_pem == before:  # it came due while the managers were asked
                    continue
                trouble = "a fresh certificate is due already: set this host's clock"
            except (SwarmnetError, OSError) as error:  # the latter: it could not be saved
                trouble = str(error)
            expires = str(self.identity.expires_at())
            log.warning("certificate not renewed or reported", error=trouble, expires=expires)
            await self._sleep(pause_s * self._rng.uniform(0.8, 1))
            pause_s = min(2 * pause_s, _RETRY_S[1])

    async def keep(self) -> None:
        """Once: renew if it is time, then report until the managers have nothing more to say."""
        async with self._one_at_a_time:
            if self._key_is_to_go or self._left_s() <= 0:
                await self._renew()
            for _ in range(_TURNS):
                roots_pem = await self._report()
                if roots_pem == self.identity.root_pem and self.identity.is_current():
                    return
                identity = replace(self.identity, root_pem=roots_pem)
                if identity.is_current():
                    await self._use(identity)
                    log.info("trusted roots changed", first=digest_of(roots_pem))
                else:
                    await self._renew()
            raise Unavailable("the roots to trust keep changing")

    async def replace_key(self) -> None:
        """Renew now: the private key may be known. What fails is left to the next `keep`."""
        self._key_is_to_go = True
        await self.keep()

    async def _renew(self) -> None:
        """A new certificate for a new key; it is in use and on disk when this returns."""
        mine = await asyncio.to_thread(make_request)
        request = ca_pb2.RenewCertificateRequest(csr_pem=mine.pem.decode())
        request.proof = self._sign(renewal_message(request.csr_pem))
        answer = await self._ask(lambda stub: stub.RenewCertificate(request, timeout=CALL_S))
        fresh, old = granted(answer, mine, self.identity.root_pem), self.identity
        if (fresh.node_id, fresh.role, fresh.cluster_id) != (old.node_id, old.role, old.cluster_id):
            raise Internal("the managers sent another node's certificate")
        await self._use(fresh)
        self._key_is_to_go = False
        self._point = self._rng.random()
        log.info("certificate renewed", expires=str(fresh.expires_at()), root=digest_of(fresh.root_pem))

    async def _use(self, fresh: Identity) -> None:
        """On disk first: whatever happens then, it is there."""
        await asyncio.to_thread(self._files.save, fresh)
        self.identity = fresh

    async def _report(self) -> bytes:
        """Tell what is in use here; returns the roots to trust."""
        request = ca_pb2.ReportCertificateRequest(
            certificate_pem=self.identity.certificate_pem.decode(),
            root_certificate_pem=self.identity.root_pem.decode(),
            key_derivation=self._key_derivation,
        )
        answer = await self._ask(lambda stub: stub.ReportCertificate(request, timeout=CALL_S))
        return answer.root_certificate_pem.encode()

    async def _ask(self, ask: Callable[[ca_pb2_grpc.CertificateAuthorityAsyncStub], Awaitable[T]]) -> T:
        return await ask_any(
            self._managers(),
            lambda address: node_channel(self.identity, address),
            lambda channel: ask(ca_pb2_grpc.CertificateAuthorityStub(channel)),
        )

    async def _until_due(self) -> None:
        """Waits until the certificate is due for renewal, or roots may have changed."""
        clock = asyncio.get_running_loop().time
        end = clock() + min(self._left_s(), _LONGEST_SLEEP_S) * self._rng.uniform(0.8, 1)
        while (left_s := end - clock()) > 0:
            if await self._sleep(min(left_s, _LOOK_S)) or self._left_s() <= 0:
                return

    async def _sleep(self, longest_s: float) -> bool:
        """Whether it was ended by news."""
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self._wake.wait()
                await asyncio.sleep(self._rng.uniform(0, min(_SPREAD_S, longest_s)))
        woken = self._wake.is_set()
        self._wake.clear()
        return woken

    def _left_s(self) -> float:
        return (self.identity.renew_at(self._point) - self._now()).total_seconds()
