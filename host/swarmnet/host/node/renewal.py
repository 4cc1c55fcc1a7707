"""Renewal of a node's certificate, updates of its trusted roots, and reports of both to the managers.

A certificate is renewed at a random point between 50% and 80% of its lifetime, and whenever the active root
CA changes. Trusted roots come only from a manager's response; assignments and a manager's own state merely
trigger the request.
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
from swarmnet.host.node.enrol import identity_from_response, make_probe, presented_certificate
from swarmnet.host.node.identity import Identity, make_request

log = structlog.get_logger()

T = TypeVar("T")
CALL_S: Final = 10.0
_LONGEST_SLEEP_S: Final = 3600.0
"""The longest interval between reports to the managers."""
_CLOCK_CHECK_S: Final = 30.0
"""The interval between checks of the wall clock, which may jump or advance while the host is suspended."""
_RETRY_S: Final = (0.5, 60.0)
_JITTER_S: Final = 1.0
"""Jitter that keeps all nodes from contacting the managers together after a root change."""
_MAX_REPORTS: Final = 5


class Files(Protocol):
    def save(self, identity: Identity) -> None:
        """Write the identity durably."""


class Renewal:
    """Holds and renews a node's current identity. A renewal affects only new connections.

    `managers` returns the addresses to contact. `key_derivation` is the scheme that this release supports, as
    reported to the managers. `sign` signs with a worker's per-boot key.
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
        self._must_replace_key = False
        self._cluster_version: int | None = None
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()

    def valid_identity(self) -> Identity:
        """Return the current identity. Raise Unauthenticated if its certificate has expired."""
        if (expired := self.identity.expires_at()) <= self._now():
            raise Unauthenticated(
                f"this node's certificate expired at {expired:%Y-%m-%d %H:%M} UTC: set the host's clock if "
                "it is wrong, or run `swarmnet swarm leave` here and join again",
                hint=f"Run `swarmnet node rm {self.identity.node_id}` on a manager to remove the old node.",
            )
        return self.identity

    async def explain(self, address: str, error: Unavailable) -> SwarmnetError:
        """Diagnose a failed connection: return Unauthenticated if the manager's root CA is unknown, else
        `error`.
        """
        try:
            presented = await presented_certificate(address, await asyncio.to_thread(make_probe))
            known = is_anchored(presented, self.identity.root_pem)
        except (Unavailable, ValueError):
            return error
        if known:
            return error
        return Unauthenticated(
            f"the manager at {address} has a certificate from an unknown root CA: it belongs to another "
            "swarm, or this node was removed and the root has been rotated since. Run `swarmnet swarm leave` "
            "here, then join again"
        )

    def observe_roots(self, roots_pem: bytes) -> None:
        """Wake the renewal loop if the swarm's root CAs, `roots_pem`, differ from those this node trusts."""
        if roots_pem and roots_pem != self.identity.root_pem:
            self.wake()

    def observe_cluster_version(self, cluster_version: int) -> None:
        """Report this node's certificate when the cluster version rises, to have its key allowlisted."""
        if self._cluster_version is not None and cluster_version > self._cluster_version:
            self.wake()
        self._cluster_version = cluster_version

    def wake(self) -> None:
        """Wake the renewal loop, so that it contacts the managers soon."""
        self._wake.set()

    async def run(self) -> None:
        """Run the renewal loop forever. Log failures and retry with exponential backoff."""
        pause_s = _RETRY_S[0]
        while True:
            before = self.identity.certificate_pem
            try:
                await self.reconcile()
                if self._left_s() > 0:
                    pause_s = _RETRY_S[0]
                    await self._until_due()
                    continue
                if self.identity.certificate_pem == before:  # it became due during the report
                    continue
                failure = "a new certificate is already due for renewal: set this host's clock"
            except (SwarmnetError, OSError) as error:  # OSError: the identity could not be saved
                failure = str(error)
            expires = str(self.identity.expires_at())
            log.warning("cannot renew or report the node certificate", error=failure, expires=expires)
            await self._sleep(pause_s * self._rng.uniform(0.8, 1))
            pause_s = min(2 * pause_s, _RETRY_S[1])

    async def reconcile(self) -> None:
        """Renew the certificate if it is due, then update the trusted root CAs to match the managers'."""
        async with self._lock:
            if self._must_replace_key or self._left_s() <= 0:
                await self._renew()
            for _ in range(_MAX_REPORTS):
                roots_pem = await self._report()
                if roots_pem == self.identity.root_pem and self.identity.is_current():
                    return
                identity = replace(self.identity, root_pem=roots_pem)
                if identity.is_current():
                    await self._use(identity)
                    log.info("trusted roots changed", first=digest_of(roots_pem))
                else:
                    await self._renew()
            raise Unavailable("the trusted root CAs keep changing")

    async def replace_key(self) -> None:
        """Renew now, because the private key may be compromised. After a failure the renewal loop retries."""
        self._must_replace_key = True
        await self.reconcile()

    async def _renew(self) -> None:
        """Obtain a certificate for a new key, save it and start using it."""
        signing = await asyncio.to_thread(make_request)
        request = ca_pb2.RenewCertificateRequest(csr_pem=signing.pem.decode())
        request.proof = self._sign(renewal_message(request.csr_pem))
        answer = await self._ask(lambda stub: stub.RenewCertificate(request, timeout=CALL_S))
        fresh, old = identity_from_response(answer, signing, self.identity.root_pem), self.identity
        if (fresh.node_id, fresh.role, fresh.cluster_id) != (old.node_id, old.role, old.cluster_id):
            raise Internal("the managers sent another node's certificate")
        await self._use(fresh)
        self._must_replace_key = False
        self._point = self._rng.random()
        log.info("certificate renewed", expires=str(fresh.expires_at()), root=digest_of(fresh.root_pem))

    async def _use(self, fresh: Identity) -> None:
        """Save the identity, then make it current, so that a crash cannot lose an identity in use."""
        await asyncio.to_thread(self._files.save, fresh)
        self.identity = fresh

    async def _report(self) -> bytes:
        """Report the current certificate and roots to a manager. Return the roots to trust."""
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
        """Wait until the certificate is due for renewal or the roots may have changed."""
        clock = asyncio.get_running_loop().time
        end = clock() + min(self._left_s(), _LONGEST_SLEEP_S) * self._rng.uniform(0.8, 1)
        while (left_s := end - clock()) > 0:
            if await self._sleep(min(left_s, _CLOCK_CHECK_S)) or self._left_s() <= 0:
                return

    async def _sleep(self, longest_s: float) -> bool:
        """Sleep for at most `longest_s`. Return True if woken early."""
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self._wake.wait()
                await asyncio.sleep(self._rng.uniform(0, min(_JITTER_S, longest_s)))
        woken = self._wake.is_set()
        self._wake.clear()
        return woken

    def _left_s(self) -> float:
        return (self.identity.renew_at(self._point) - self._now()).total_seconds()
