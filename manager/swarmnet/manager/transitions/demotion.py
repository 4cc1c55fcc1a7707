"""The manager's side of a demotion: detect it, and hand the node's identity to the worker on its host.

The leader has already removed the node from Raft, so nothing here affects the quorum. The demotion may have
happened while this manager was down, so it asks for its role whenever it can reach no other manager.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

import grpc.aio
import structlog

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError, Unauthenticated, Unavailable
from swarmnet.core.grpc_channels import DIRECT
from swarmnet.core.identity.roles import wanted_role
from swarmnet.core.status import error_in
from swarmnet.host.aio.ticks import until_tick_s
from swarmnet.host.node.channel import ask_any, node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.active import ActiveManager

log = structlog.get_logger()
T = TypeVar("T")
_POLL_S: Final = 0.5
_RETRY_S: Final = 1.0
_REMOVED_S: Final = 10.0
"""The polling interval after the other managers have rejected this node as unknown."""
_CALL_TIMEOUT_S: Final = 5.0
_LOCAL_S: Final = 30.0
_NO_WORKER: Final = (
    "this manager was demoted, but no swarmnet-worker answers on this host to take its place: start it, or "
    "remove the node with `swarmnet swarm leave --manager` and `swarmnet node rm`"
)


async def wait_for_demotion(
    active: ActiveManager, worker: Path, report_error: Callable[[str], None]
) -> tuple[str, ...]:
    """Wait until the leader reports that this node is a worker, and return the managers' addresses.

    `worker` is the unix socket of the worker on this host. `report_error` gets the other managers' refusal
    of this one, or an empty string.
    """
    pause_s = _POLL_S
    while True:
        await asyncio.sleep(pause_s - _POLL_S + until_tick_s(_POLL_S))
        pause_s = _POLL_S
        if not _may_be_demoted(active):
            report_error("")
            continue
        others = [each.address for id_, each in active.peers.members().items() if id_ != active.node_id]
        try:
            answer = await _get_role(active.credentials, others)
        except Unauthenticated as error:  # removed, not listed, or its worker has already registered
            if await _is_taken_over(worker, active.node_id):
                return tuple(others)
            report_error(f"{error.message}. {error.hint}")
            pause_s = _REMOVED_S
        except SwarmnetError as error:
            log.debug("failed to get this node's role", error=error.message)
        else:
            if answer.role == types.ROLE_WORKER:
                return tuple(answer.manager_addresses)


def _may_be_demoted(active: ActiveManager) -> bool:
    """Report whether this manager may have been demoted: its desired role is worker, or no peer answers."""
    me = active.store.state.get(types.Node, active.node_id)
    if me is not None and wanted_role(me) == types.ROLE_WORKER:
        return True
    others = active.peers.members().keys() - {active.node_id}
    return bool(others) and not any(map(active.peers.reachable, others))


async def hand_over(
    worker: Path, credentials: Identity, managers: Sequence[str], report_error: Callable[[str], None]
) -> None:
    """Transfer this node's identity to the worker on its host, retrying until that succeeds.

    `report_error` is called with each failure. Raise Unauthenticated if the node was removed meanwhile.
    """
    while True:
        try:
            await _hand_over(worker, credentials, managers)
        except Unauthenticated:
            if not await _is_taken_over(worker, credentials.node_id):
                raise
        except SwarmnetError as error:
            report_error(error.message)
            await asyncio.sleep(_RETRY_S)
            continue
        return


async def _hand_over(worker: Path, credentials: Identity, managers: Sequence[str]) -> None:
    if await _is_taken_over(worker, credentials.node_id):
        return
    await _get_role(credentials, managers)  # raises if the node was removed
    async with _local_channel(worker) as channel:
        daemon = local_pb2_grpc.LocalStub(channel)
        offer = await _await_worker(
            daemon.PrepareTakeOver(local_pb2.PrepareTakeOverRequest(), timeout=_LOCAL_S)
        )
        request = ca_pb2.RenewCertificateRequest(csr_pem=offer.csr_pem, role=types.ROLE_WORKER)
        issued = await _ask_managers(
            credentials, managers, lambda stub: stub.RenewCertificate(request, timeout=_CALL_TIMEOUT_S)
        )
        take_over = local_pb2.TakeOverRequest(
            certificate_pem=issued.certificate_pem,
            root_certificate_pem=issued.root_certificate_pem,
            manager_addresses=issued.manager_addresses,
        )
        await _await_worker(daemon.TakeOver(take_over, timeout=_LOCAL_S))


async def _get_role(credentials: Identity, managers: Sequence[str]) -> ca_pb2.GetRoleResponse:
    request = ca_pb2.GetRoleRequest()
    return await _ask_managers(
        credentials, managers, lambda stub: stub.GetRole(request, timeout=_CALL_TIMEOUT_S)
    )


async def _ask_managers(
    credentials: Identity,
    managers: Sequence[str],
    ask: Callable[[ca_pb2_grpc.CertificateAuthorityAsyncStub], Awaitable[T]],
) -> T:
    """Call the certificate authority of each manager in turn, and return the first response."""
    return await ask_any(
        managers,
        lambda address: node_channel(credentials, address),
        lambda channel: ask(ca_pb2_grpc.CertificateAuthorityStub(channel)),
    )


async def _is_taken_over(worker: Path, node_id: str) -> bool:
    """Report whether the worker on this host has already taken over the demoted manager's node id."""
    async with _local_channel(worker) as channel:
        daemon = local_pb2_grpc.LocalStub(channel)
        try:
            info = await _await_worker(daemon.GetInfo(local_pb2.GetInfoRequest(), timeout=_CALL_TIMEOUT_S))
        except SwarmnetError:  # no worker is running
            return False
    return info.node_id == node_id


def _local_channel(path: Path) -> grpc.aio.Channel:
    return grpc.aio.insecure_channel(f"unix:{path}", options=(DIRECT,))


async def _await_worker(pending: Awaitable[T]) -> T:
    """Await a call to the local worker. Raise its error, or Unavailable if no worker is running."""
    try:
        return await pending
    except grpc.aio.AioRpcError as error:
        raise error_in(error.trailing_metadata()) or Unavailable(_NO_WORKER) from None
