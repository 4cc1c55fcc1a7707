"""Renewal of a node's certificate, updates of its trusted roots, and reports of both to the managers.

A certificate is renewed at a random point between 50% and 80% of its lifetime, and whenever the active root
CA changes. Trusted roots come only from a manager's response; assignments and a manager's own state merely
trigger the request.

A certificate that is not valid cannot be renewed over TLS. The node then uses a temporary one for the same
key, in memory, so a wrong clock or a full disk costs nothing.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final, Protocol, TypeVar

import structlog

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Internal, SwarmnetError, Unauthenticated, Unavailable
from swarmnet.core.identity.certificates import digest_of, is_anchored, validity_problem
from swarmnet.core.identity.session_proof import renewal_message
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text import hostport
from swarmnet.host.node.channel import ask_any, bootstrap_channel, node_channel
from swarmnet.host.node.enrol import identity_from_response, presented_certificate
from swarmnet.host.node.identity import WORKER, Identity, SigningRequest, make_request

log = structlog.get_logger()

T = TypeVar("T")
CALL_TIMEOUT_S: Final = 10.0
_LONGEST_SLEEP_S: Final = 3600.0
"""The longest interval between reports to the managers."""
_CLOCK_CHECK_S: Final = 30.0
"""The interval between checks of the wall clock, which may jump or advance while the host is suspended."""
_RETRY_S: Final = (0.5, 60.0)
_JITTER_S: Final = 1.0
"""Jitter that keeps all nodes from contacting the managers together after a root change."""
_MAX_REPORTS: Final = 5
_SET_CLOCK: Final = timedelta(hours=1)
"""How long a manager that certified itself keeps its stored certificate, in case its clock is wrong."""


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
        sign: Callable[[bytes], bytes],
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
        self._temporary_until: datetime | None = None
        self._reissue_error: SwarmnetError | None = None
        self._save_failed = False
        self._wake, self._has_tried = asyncio.Event(), asyncio.Event()
        self._lock = asyncio.Lock()

    def valid_identity(self) -> Identity:
        """Return the current identity. Raise Unauthenticated if its certificate has expired."""
        now = self._now()
        if problem := validity_problem(self.identity.certificate_pem, now):
            self.wake()
        if now < self.identity.expires_at():  # if only this clock is behind, the managers accept it
            return self.identity
        error, message = self._reissue_error, f"this node's certificate {problem}"
        hint = "Set this host's clock if it is wrong. Otherwise a manager reissues it on its bootstrap port."
        if error is not None:
            message = f"{message}, and was not reissued: {error.message}"
            hint = hint if isinstance(error, Unavailable) else error.hint
        raise Unauthenticated(message, hint=hint)

    def adopt(self, identity: Identity, *, temporary: bool) -> None:
        """Use a manager's other certificate for the current key, without saving it."""
        if identity.key == self.identity.key:  # else a renewal has just replaced the key
            self.identity = identity
            self._temporary_until = self._now() + _SET_CLOCK if temporary else None
            self.wake()

    async def explain(self, address: str, error: Unavailable) -> SwarmnetError:
        """Diagnose a failed connection: return Unauthenticated for an unknown root CA or a wrong clock, else
        `error`.
        """
        try:
            presented = await presented_certificate(address)
            known = is_anchored(presented, self.identity.root_pem)
        except Unavailable, ValueError:
            return error
        if known and (problem := validity_problem(presented, self._now())):
            return Unauthenticated(
                f"by this host's clock, the certificate of the manager at {address} {problem}",
                hint="Correct the clock here or on that manager. No restart is needed.",
            )
        if known:
            return error
        return Unauthenticated(
            f"the manager at {address} has a certificate from an unknown root CA: it belongs to another "
            "swarm, was restored from a backup older than a root rotation, or this node was removed and the "
            "root has been rotated since. Run `swarmnet swarm leave` here, then join again"
        )

    def observe_roots(self, roots_pem: bytes) -> None:
        """Wake the renewal loop if the swarm's root CAs, `roots_pem`, differ from those this node trusts."""
        if roots_pem and roots_pem != self.identity.root_pem:
            self.wake()

    def wake(self) -> None:
        """Wake the renewal loop, so that it contacts the managers soon."""
        self._wake.set()

    async def wait_for_first_report(self) -> None:
        """Give a new node time to report its certificate, which changes its version in the swarm's state."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_tried.wait(), CALL_TIMEOUT_S)

    async def run(self) -> None:
        """Run the renewal loop forever. Log failures and retry with exponential backoff."""
        pause_s, repeated = _RETRY_S[0], ""
        while True:
            before = self.identity.certificate_pem
            try:
                try:
                    await self.reconcile()
                finally:
                    self._has_tried.set()
                if self._left_s() > 0:
                    pause_s, repeated = _RETRY_S[0], ""
                    await self._until_due()
                    continue
                if self.identity.certificate_pem == before:  # it became due during the report
                    continue
                failure = "a new certificate is already due for renewal: set this host's clock"
            except (SwarmnetError, OSError) as error:  # OSError: the identity could not be saved
                failure = str(error)
            expires = str(self.identity.expires_at())
            if failure != repeated:
                log.warning("cannot renew or report the node certificate", error=failure, expires=expires)
            woken = await self._sleep(pause_s * self._rng.uniform(0.8, 1))
            repeated = failure if woken else ""
            pause_s = min(2 * pause_s, _RETRY_S[1])

    async def reconcile(self) -> None:
        """Renew the certificate if it is due, then update the trusted root CAs to match the managers'."""
        async with self._lock:
            if self.identity.role == WORKER and not self.identity.is_valid(self._now()):
                await self._reissue()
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
        if self._save_failed:  # further pending keys would displace one that may have reached the disk
            await self._use(self.identity)
        signing = await asyncio.to_thread(make_request)
        request = ca_pb2.RenewCertificateRequest(csr_pem=signing.pem.decode())
        request.proof = self._sign(renewal_message(request.csr_pem))
        answer = await self._ask(lambda stub: stub.RenewCertificate(request, timeout=CALL_TIMEOUT_S))
        await self._use(fresh := self._identity_in(answer, signing))
        self._must_replace_key, self._temporary_until = False, None
        self._point = self._rng.random()
        log.info("certificate renewed", expires=str(fresh.expires_at()), root=digest_of(fresh.root_pem))

    async def _reissue(self) -> None:
        """Obtain a temporary certificate for a worker's current key, to be renewed once it has a session."""
        old = self.identity
        signing = await asyncio.to_thread(make_request, old.key)
        request = ca_pb2.ReissueCertificateRequest(
            certificate_pem=old.certificate_pem.decode(), csr_pem=signing.pem.decode()
        )
        hosts = dict.fromkeys(map(hostport.host_of, self._managers()))
        ports = old.bootstrap_ports or (BOOTSTRAP_PORT,)
        try:
            answer = await ask_any(
                [hostport.join(host, port) for host in hosts for port in ports],
                lambda address: bootstrap_channel(old.root_pem, address),
                lambda channel: ca_pb2_grpc.BootstrapStub(channel).ReissueCertificate(
                    request, timeout=CALL_TIMEOUT_S
                ),
            )
        except SwarmnetError as error:
            if self._now() < old.expires_at():
                return  # this clock may be behind, and the certificate valid
            self._reissue_error = error
            raise
        self.identity, self._reissue_error = self._identity_in(answer, signing), None
        self._must_replace_key = True
        log.info("certificate reissued", expires=str(self.identity.expires_at()))

    def _identity_in(self, answer: ca_pb2.IssueCertificateResponse, signing: SigningRequest) -> Identity:
        fresh, old = identity_from_response(answer, signing, self.identity.root_pem), self.identity
        if (fresh.node_id, fresh.role, fresh.cluster_id) != (old.node_id, old.role, old.cluster_id):
            raise Internal("the managers sent another node's certificate")
        return replace(fresh, bootstrap_ports=old.bootstrap_ports)

    async def _use(self, fresh: Identity) -> None:
        """Save the identity, then make it current, so that a crash cannot lose an identity in use."""
        self._save_failed = True
        await asyncio.to_thread(self._files.save, fresh)
        self.identity, self._save_failed = fresh, False

    async def _report(self) -> bytes:
        """Report the current certificate and roots to a manager. Return the roots to trust."""
        request = ca_pb2.ReportCertificateRequest(
            certificate_pem=self.identity.certificate_pem.decode(),
            root_certificate_pem=self.identity.root_pem.decode(),
            key_derivation=self._key_derivation,
        )
        answer = await self._ask(lambda stub: stub.ReportCertificate(request, timeout=CALL_TIMEOUT_S))
        if (ports := tuple(answer.bootstrap_ports)) != self.identity.bootstrap_ports:
            await self._use(replace(self.identity, bootstrap_ports=ports))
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
        due = self.identity.renew_at(self._point)
        return (min(due, self._temporary_until or due) - self._now()).total_seconds()
