"""The Local gRPC service on the manager's unix socket, through which root creates, joins
and leaves swarms."""

import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from importlib.metadata import version
from typing import Final, Protocol

from swarmnet.api.v1 import local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import MAX_STATE_BYTES
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.identity.unlock_key import parse_unlock_key
from swarmnet.core.secret import SecretBytes
from swarmnet.host.daemon.logs import log_lines

_MAX_BACKUP_BYTES: Final = MAX_STATE_BYTES + MAX_STATE_BYTES // 1024


class Operations(Protocol):
    """The daemon's operations that the Local service exposes."""

    def info(self) -> local_pb2.LocalInfo: ...

    async def init(self, request: local_pb2.InitRequest) -> local_pb2.InitResponse: ...

    async def restore(
        self, key: SecretBytes, raw: bytes, *, keep_workers: bool
    ) -> local_pb2.RestoreResponse: ...

    async def join(self, request: local_pb2.JoinRequest) -> local_pb2.JoinResponse: ...

    async def reconnect(self, addresses: Sequence[str]) -> list[str]: ...

    async def leave(self, *, force: bool) -> None: ...

    async def unlock(self, unlock_key: SecretBytes) -> None: ...

    async def prepare_take_over(self) -> local_pb2.PrepareTakeOverResponse: ...

    async def take_over(self, request: local_pb2.TakeOverRequest) -> None: ...


class LocalService(local_pb2_grpc.LocalServicer):
    def __init__(self, daemon: Operations) -> None:
        self._daemon = daemon

    async def GetInfo(self, request: local_pb2.GetInfoRequest, context: object) -> local_pb2.LocalInfo:
        info = self._daemon.info()
        info.role, info.version = types.ROLE_MANAGER, version("swarmnet")
        return info

    async def Init(self, request: local_pb2.InitRequest, context: object) -> local_pb2.InitResponse:
        return await self._daemon.init(request)

    async def Restore(
        self, request_iterator: AsyncIterator[local_pb2.RestoreRequest], context: object
    ) -> local_pb2.RestoreResponse:
        key, raw, keep_workers = SecretBytes(b""), bytearray(), False
        async for piece in request_iterator:
            key = SecretBytes(piece.key) if piece.key else key
            keep_workers |= piece.keep_workers
            raw += piece.data
            if len(raw) > _MAX_BACKUP_BYTES:
                raise InvalidArgument(
                    "the file to restore is too large to be a swarm backup", hint="Check the file name."
                )
        return await self._daemon.restore(key, bytes(raw), keep_workers=keep_workers)

    async def Join(self, request: local_pb2.JoinRequest, context: object) -> local_pb2.JoinResponse:
        return await self._daemon.join(request)

    async def Reconnect(
        self, request: local_pb2.ReconnectRequest, context: object
    ) -> local_pb2.ReconnectResponse:
        return local_pb2.ReconnectResponse(answered=await self._daemon.reconnect(request.addresses))

    async def Leave(self, request: local_pb2.LeaveRequest, context: object) -> local_pb2.LeaveResponse:
        await self._daemon.leave(force=request.force)
        return local_pb2.LeaveResponse()

    async def Unlock(self, request: local_pb2.UnlockRequest, context: object) -> local_pb2.UnlockResponse:
        await self._daemon.unlock(parse_unlock_key(request.unlock_key))
        return local_pb2.UnlockResponse()

    async def PrepareTakeOver(
        self, request: local_pb2.PrepareTakeOverRequest, context: object
    ) -> local_pb2.PrepareTakeOverResponse:
        return await self._daemon.prepare_take_over()

    async def TakeOver(
        self, request: local_pb2.TakeOverRequest, context: object
    ) -> local_pb2.TakeOverResponse:
        await self._daemon.take_over(request)
        return local_pb2.TakeOverResponse()

    async def Monitor(
        self, request: local_pb2.MonitorRequest, context: object
    ) -> AsyncIterator[local_pb2.MonitorLine]:
        async with aclosing(log_lines(follow=request.follow)) as lines:
            async for line in lines:
                yield local_pb2.MonitorLine(text=line)

    def Attach(
        self, request: local_pb2.AttachRequest, context: object
    ) -> AsyncIterator[local_pb2.AttachEvent]:
        raise FailedPrecondition(
            "a manager's local API cannot attach to networks",
            hint=f"Run `swarmnet run --network {shlex.quote(request.network)}` on a host that runs "
            "swarmnet-worker.",
        )

    AttachWith = Attach

    async def Signal(self, request: local_pb2.SignalRequest, context: object) -> local_pb2.SignalResponse:
        raise FailedPrecondition("a manager runs no commands", hint="Call Signal on the worker's socket.")
