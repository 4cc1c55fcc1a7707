"""The worker's side of a promotion: handing the node's identity to the manager daemon on the same host.

The managers request the handover after the node's last task has ended. Every step can be repeated. The node
stays a worker until the managers accept the new manager and end the worker's session.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import grpc.aio
import structlog

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.grpc_channels import DIRECT
from swarmnet.core.identity.session_proof import renewal_message
from swarmnet.host.node.channel import ask_any, translate_rpc_error
from swarmnet.worker.session.addresses import KnownManagers

log = structlog.get_logger()
T = TypeVar("T")

POLL_S: Final = 10.0
"""The interval between checks of whether the local manager daemon could take over."""
_RETRY_S: Final = 1.0
_INFO_TIMEOUT_S: Final = 2.0
_CALL_TIMEOUT_S: Final = 10.0


class Readiness(NamedTuple):
    """The ability of the local manager daemon to take over this node, with the reason if it cannot."""

    ready: bool
    reason: str


class Promotion:
    """Hands this node over to the manager daemon at `socket` when the managers request it.

    `changed` is called when `readiness` changes. `sign` signs with the worker's boot key.
    """

    def __init__(
        self,
        socket: Path,
        managers: KnownManagers,
        connect: Callable[[str], grpc.aio.Channel],
        changed: Callable[[], None],
        sign: Callable[[bytes], bytes],
    ) -> None:
        self._socket = socket
        self._managers = managers
        self._connect = connect
        self._changed = changed
        self._sign = sign
        self._wanted = False
        self._wake = asyncio.Event()
        self.readiness = Readiness(ready=False, reason="not checked yet")
        self.last_error = ""
        """The error of the last failed handover."""

    def want(self, wanted: bool) -> None:
        """Record whether the newest assignment requests the promotion."""
        if wanted and not self._wanted:
            self._wake.set()
        self._wanted = wanted

    async def refresh(self) -> None:
        """Query the manager daemon and update `readiness`."""
        readiness = await self._read_readiness()
        if readiness != self.readiness:
            self.readiness = readiness
            self._changed()

    async def run(self) -> None:
        """Poll the manager daemon, and attempt the handover while it is requested. Never returns."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S if self._wanted else POLL_S):
                    await self._wake.wait()
            self._wake.clear()
            await self.refresh()
            if self._wanted and self.readiness.ready:
                await self._attempt()

    async def _attempt(self) -> None:
        try:
            await self._hand_over()
            self.last_error = ""
            log.info("handed over to the manager daemon")
        except SwarmnetError as error:
            self.last_error = error.message
            log.warning("failed to hand over to the manager daemon", error=error.message)

    async def _hand_over(self) -> None:
        async with self._daemon_channel() as channel:
            daemon = local_pb2_grpc.LocalStub(channel)
            prepare = local_pb2.PrepareTakeOverRequest()
            offer = await self._call_daemon(daemon.PrepareTakeOver(prepare, timeout=_CALL_TIMEOUT_S))
            issued = await self._request_certificate(offer)
            request = local_pb2.TakeOverRequest(
                certificate_pem=issued.certificate_pem,
                root_certificate_pem=issued.root_certificate_pem,
                manager_addresses=issued.manager_addresses,
            )
            await self._call_daemon(daemon.TakeOver(request, timeout=_CALL_TIMEOUT_S))

    async def _request_certificate(
        self, offer: local_pb2.PrepareTakeOverResponse
    ) -> ca_pb2.IssueCertificateResponse:
        """Obtain a manager certificate for the offered key from the first reachable manager."""
        request = ca_pb2.RenewCertificateRequest(
            csr_pem=offer.csr_pem, role=types.ROLE_MANAGER, bootstrap_address=offer.bootstrap_address
        )
        request.proof = self._sign(renewal_message(request.csr_pem))
        return await ask_any(
            self._managers.addresses_to_try(),
            self._connect,
            lambda channel: ca_pb2_grpc.CertificateAuthorityStub(channel).RenewCertificate(
                request, timeout=_CALL_TIMEOUT_S
            ),
        )

    async def _read_readiness(self) -> Readiness:
        if not self._socket.exists():
            return Readiness(ready=False, reason="no swarmnet-manager runs on its host")
        async with self._daemon_channel() as channel:
            stub = local_pb2_grpc.LocalStub(channel)
            try:
                info = await self._call_daemon(
                    stub.GetInfo(local_pb2.GetInfoRequest(), timeout=_INFO_TIMEOUT_S)
                )
            except SwarmnetError:
                return Readiness(ready=False, reason="the swarmnet-manager on its host does not answer")
        self._managers.set_local(info)
        if info.state != "inactive":
            return Readiness(
                ready=False, reason=f"the swarmnet-manager on its host is {info.state} in a swarm"
            )
        return Readiness(ready=True, reason="")

    def _daemon_channel(self) -> Any:
        return grpc.aio.insecure_channel(f"unix:{self._socket}", options=(DIRECT,))

    async def _call_daemon(self, call: Awaitable[T]) -> T:
        try:
            return await call
        except grpc.aio.AioRpcError as error:
            raise translate_rpc_error(error, str(self._socket)) from None
