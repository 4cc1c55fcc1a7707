"""The etcd 3 client, using the gRPC API directly.

The clients on PyPI are either synchronous or need an older protobuf.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, TypeVar

import grpc
import grpc.aio

from swarmnet.api import etcd_pb2 as pb
from swarmnet.api import etcd_pb2_grpc as rpc
from swarmnet.core.compat import foreign_wording
from swarmnet.core.errors import Unavailable
from swarmnet.core.grpc_channels import DIRECT
from swarmnet.host.aio.streams import preserve_status
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.connect_errors import connect_error
from swarmnet.worker.network.kvstore.stores.store import (
    CALL_S,
    Entry,
    WatchUpdate,
    check_size,
    outcome_unknown,
    timed_out,
    unreachable,
)

T = TypeVar("T")
_PAGE: Final = 1000
"""The number of entries in one range response."""
_MAX_MESSAGE_BYTES: Final = 64 * 1024 * 1024
_OPTIONS: Final = (
    DIRECT,
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2_000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", _MAX_MESSAGE_BYTES),
)
_GREETING: Final = b"GET /version HTTP/1.0\r\n\r\n"
_BROKEN: Final = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
)
"""The codes after which a request may still have been applied, unless no connection was made."""
_SWITCHING: Final = "switching to another server"


class Etcd:
    """A KeyValueStore on etcd. It switches to the next server after a failure."""

    def __init__(self, address: StoreAddress) -> None:
        self._address = address
        self._server_index = 0
        self._channel: grpc.aio.Channel | None = None
        self._token = ""

    async def get(self, key: str) -> Entry | None:
        answer = await self._read(pb.RangeRequest(key=key.encode()))
        return next((Entry(each.value, each.mod_revision) for each in answer.kvs), None)

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        return (await self._scan(prefix))[0]

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        check_size(self._address.kind, key, value)
        change = pb.PutRequest(key=key.encode(), value=value, lease=int(lease or "0"))
        try:
            answer = await self._swap(key, expect, pb.RequestOp(request_put=change))
        except _LeaseExpired:
            return None
        return answer.header.revision if answer.succeeded else None

    async def delete(self, key: str, *, expect: int) -> bool:
        change = pb.DeleteRangeRequest(key=key.encode())
        return (await self._swap(key, expect, pb.RequestOp(request_delete_range=change))).succeeded

    async def watch(self, prefix: str) -> AsyncGenerator[WatchUpdate]:
        found, revision = await self._scan(prefix)
        yield WatchUpdate(whole=True, entries=found)
        create = pb.WatchCreateRequest(
            key=prefix.encode(),
            range_end=_range_end(prefix),
            start_revision=revision + 1,
            progress_notify=True,
        )
        requests = _open_ended(pb.WatchRequest(create_request=create))
        call = preserve_status(rpc.WatchStub(self._open()).Watch(requests, metadata=self._metadata()))
        try:
            async for answer in call:
                if answer.canceled:
                    gone = (
                        answer.compact_revision and f"changes before {answer.compact_revision} are not kept"
                    )
                    raise unreachable(str(self._address), gone or answer.cancel_reason)
                if answer.events:
                    yield WatchUpdate(whole=False, entries=dict(map(_entry_of, answer.events)))
            raise unreachable(str(self._address), "it ended the watch")
        except asyncio.CancelledError:
            if _is_cancelled():
                raise
            raise unreachable(str(self._address), _SWITCHING) from None
        except grpc.aio.AioRpcError as error:
            raise await self._convert_error(error) from None
        finally:
            call.cancel()

    async def grant(self, ttl_s: float) -> str:
        request = pb.LeaseGrantRequest(TTL=round(ttl_s))
        answer = await self._call(lambda c, o: rpc.LeaseStub(c).LeaseGrant(request, **o))
        return str(answer.ID)

    async def keep(self, lease: str) -> bool:
        request = pb.LeaseKeepAliveRequest(ID=int(lease))

        async def ask(channel: grpc.aio.Channel, options: Any) -> pb.LeaseKeepAliveResponse:
            call = preserve_status(rpc.LeaseStub(channel).LeaseKeepAlive(_open_ended(request), **options))
            try:
                async for each in call:
                    return each
                return pb.LeaseKeepAliveResponse()
            finally:
                call.cancel()

        return (await self._call(ask)).TTL > 0

    async def close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()

    async def _scan(self, prefix: str) -> tuple[dict[str, Entry], int]:
        """Return all entries under the prefix at one revision, and that revision."""
        start, revision = prefix.encode(), 0
        entries: dict[str, Entry] = {}
        while True:
            request = pb.RangeRequest(key=start, range_end=_range_end(prefix), limit=_PAGE, revision=revision)
            answer = await self._read(request)
            entries |= {each.key.decode(): Entry(each.value, each.mod_revision) for each in answer.kvs}
            revision = revision or answer.header.revision
            if not answer.more:
                return entries, revision
            start = answer.kvs[-1].key + b"\0"

    async def _read(self, request: pb.RangeRequest) -> pb.RangeResponse:
        return await self._call(lambda c, o: rpc.KVStub(c).Range(request, **o))

    async def _swap(self, key: str, expect: int, change: pb.RequestOp) -> pb.TxnResponse:
        at_version = pb.Compare(target=pb.Compare.MOD, key=key.encode(), mod_revision=expect)
        request = pb.TxnRequest(compare=[at_version], success=[change])
        return await self._call(lambda c, o: rpc.KVStub(c).Txn(request, **o), changes=True)

    async def _call(
        self, ask: Callable[[grpc.aio.Channel, Any], Awaitable[T]], *, changes: bool = False
    ) -> T:
        """Make an etcd call, retrying only if the auth token expired. Set `changes` if the call writes."""
        while True:
            token = ""
            try:
                if self._address.user and not self._token:
                    await self._log_in()
                token = self._token
                return await ask(self._open(), {"timeout": CALL_S, "metadata": self._metadata()})
            except asyncio.CancelledError:
                if _is_cancelled():
                    raise
                where = str(self._address)
                raise (outcome_unknown(where) if changes else unreachable(where, _SWITCHING)) from None
            except grpc.aio.AioRpcError as error:
                failure = await self._convert_error(error, changes=changes)
                if not (token and not self._token):
                    raise failure from None

    async def _log_in(self) -> None:
        request = pb.AuthenticateRequest(
            name=self._address.user, password=self._address.password.reveal().decode()
        )
        try:
            self._token = (await rpc.AuthStub(self._open()).Authenticate(request, timeout=CALL_S)).token
        except grpc.aio.AioRpcError as error:
            raise await self._convert_error(error) from None

    def _open(self) -> grpc.aio.Channel:
        if self._channel is None:
            server = self._address.servers[self._server_index % len(self._address.servers)]
            tls = self._address.tls
            if tls is None:
                self._channel = grpc.aio.insecure_channel(server, _OPTIONS)
            else:
                files = (tls.root_file, tls.key_file, tls.certificate_file)
                pem = [each.read_bytes() if each is not None else None for each in files]
                credentials = grpc.ssl_channel_credentials(*pem)
                self._channel = grpc.aio.secure_channel(server, credentials, _OPTIONS)
        return self._channel

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self._token),) if self._token else ()

    async def _convert_error(self, error: grpc.aio.AioRpcError, *, changes: bool = False) -> Exception:
        """Return the exception for a gRPC error, switching to the next server if the connection is broken."""
        code, details = error.code(), error.details() or ""
        if foreign_wording.etcd_lease_expired(details):
            return _LeaseExpired(details)
        if foreign_wording.etcd_token_expired(details):
            self._token = ""
            return unreachable(str(self._address), details)
        if code in _BROKEN and len(self._address.servers) > 1:
            self._server_index += 1
            await self.close()
        if changes and code in _BROKEN and not foreign_wording.grpc_never_connected(details):
            return outcome_unknown(str(self._address))
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return timed_out(str(self._address), CALL_S)
        reason = (
            await connect_error(self._address, _GREETING, CALL_S)
            if code is grpc.StatusCode.UNAVAILABLE
            else ""
        )
        return unreachable(str(self._address), reason or f"{code.name.lower()}: {details}")


class _LeaseExpired(Unavailable):
    """The etcd lease that a request refers to has expired."""


def _is_cancelled() -> bool:
    """Report whether the current asyncio task was really cancelled.

    gRPC also raises CancelledError when another call's failure has closed the channel.
    """
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


async def _open_ended(first: T) -> AsyncIterator[T]:
    """Yield one request and keep the stream open, because closing it would end the responses."""
    yield first
    await asyncio.Event().wait()


def _range_end(prefix: str) -> bytes:
    """Return the first key after all keys with the prefix."""
    raw = prefix.encode()
    return raw[:-1] + bytes([raw[-1] + 1])


def _entry_of(event: pb.Event) -> tuple[str, Entry | None]:
    gone = event.type == pb.Event.DELETE
    return event.kv.key.decode(), None if gone else Entry(event.kv.value, event.kv.mod_revision)
