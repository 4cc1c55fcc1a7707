"""The Consul client, using the HTTP API: /v1/kv, /v1/txn and /v1/session.

A version is the key's ModifyIndex. A lease is a session that deletes its locked keys when it expires. The
password of --cluster-store-opt is an ACL token.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import aiohttp

from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.store import (
    ABSENT,
    CALL_S,
    Entry,
    WatchUpdate,
    check_size,
    outcome_unknown,
    timed_out,
    unreachable,
)

_WAIT_S: Final = 60
"""The wait time of a blocking query. Consul adds up to a sixteenth as jitter."""
_ROWS_PER_S: Final = 2000
"""The rate limit of a watch. Each response contains all rows, so a larger store is polled less often."""
_ABORTED: Final = 409
_REFUSED: Final = "Permission denied"
"""The one reason for an aborted transaction that is an error rather than a failed precondition."""
_NOT_FOUND: Final = 404
_EXPECTED: Final = (200, _ABORTED, _NOT_FOUND)
"""The statuses that describe the store's contents rather than a failure."""
_BUSY: Final = 429


class _Answer(NamedTuple):
    status: int
    position: int
    """The X-Consul-Index header, for the `index` of the next blocking query."""
    body: Any


class Consul:
    """A KeyValueStore on Consul. It switches to the next server after a failure."""

    def __init__(self, address: StoreAddress) -> None:
        self._address = address
        self._server_index = 0
        self._session: aiohttp.ClientSession | None = None

    async def get(self, key: str) -> Entry | None:
        answer = await self._call("GET", f"kv/{quote(key)}?consistent")
        return _entry(answer.body[0]) if answer.status != _NOT_FOUND else None

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        return (await self._scan(prefix))[0]

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        check_size(self._address.kind, key, value)
        encoded = b64encode(value).decode()
        if not lease:
            return await self._transact([{"Verb": "cas", "Key": key, "Value": encoded, "Index": expect}])
        lock = {"Verb": "lock", "Key": key, "Value": encoded, "Session": lease}
        if expect == ABSENT:
            return await self._transact([{"Verb": "check-not-exists", "Key": key}, lock])
        known = await self._transact([{"Verb": "check-index", "Key": key, "Index": expect}, lock])
        if known is not None:
            return known  # otherwise an older session of this host may hold the lock
        return await self._transact([{"Verb": "delete-cas", "Key": key, "Index": expect}, lock])

    async def delete(self, key: str, *, expect: int) -> bool:
        return await self._transact([{"Verb": "delete-cas", "Key": key, "Index": expect}]) is not None

    async def watch(self, prefix: str) -> AsyncGenerator[WatchUpdate]:
        """Yield all entries and then each change, found by comparing Consul's complete responses."""
        known, index = await self._scan(prefix)
        yield WatchUpdate(whole=True, entries=known)
        while True:
            await asyncio.sleep(len(known) / _ROWS_PER_S)
            rows, now = await self._scan(prefix, after=index)
            if now < index:
                raise unreachable(str(self._address), "it has lost changes")
            changes: dict[str, Entry | None] = dict.fromkeys(known.keys() - rows.keys())
            changes |= {key: row for key, row in rows.items() if known.get(key) != row}
            known, index = rows, now
            if changes:
                yield WatchUpdate(whole=False, entries=changes)

    async def grant(self, ttl_s: float) -> str:
        wanted = {"Name": "swarmnet", "TTL": f"{ttl_s:g}s", "Behavior": "delete", "LockDelay": "1ms"}
        return str((await self._call("PUT", "session/create", json=wanted)).body["ID"])

    async def keep(self, lease: str) -> bool:
        return (await self._call("PUT", f"session/renew/{lease}")).status != _NOT_FOUND

    async def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _scan(self, prefix: str, *, after: int = 0) -> tuple[dict[str, Entry], int]:
        wait = f"&index={after}&wait={_WAIT_S}s" if after else ""
        answer = await self._call("GET", f"kv/{quote(prefix)}?recurse&consistent{wait}", waits=bool(after))
        rows = answer.body if answer.status != _NOT_FOUND else ()
        return {each["Key"]: _entry(each) for each in rows}, answer.position

    async def _transact(self, operations: Sequence[Mapping[str, Any]]) -> int | None:
        """Run a transaction. Return the last result's ModifyIndex (1 for a deletion), or None if a check
        failed.
        """
        answer = await self._call("PUT", "txn", json=[{"KV": each} for each in operations], changes=True)
        if answer.status == _ABORTED:
            reasons = [each["What"] for each in answer.body["Errors"]]
            if refused := next((each for each in reasons if each.startswith(_REFUSED)), ""):
                raise unreachable(str(self._address), refused)
            return None
        results = answer.body["Results"]
        return int(results[-1]["KV"]["ModifyIndex"]) if results else 1

    async def _call(
        self, method: str, path: str, *, json: Any = None, waits: bool = False, changes: bool = False
    ) -> _Answer:
        """Send a request. A read is retried on other servers after a server error; a write is sent once."""
        within_s = _WAIT_S * 1.2 + CALL_S if waits else CALL_S
        retries = 0 if changes else len(self._address.servers) - 1
        try:
            async with asyncio.timeout(within_s):
                answer = await self._request(method, path, json)
                while _is_server_error(answer) and retries:
                    retries -= 1
                    answer = await self._request(method, path, json)
        except (aiohttp.ClientError, TimeoutError, asyncio.IncompleteReadError) as error:
            self._server_index += 1
            refused = isinstance(error, aiohttp.ClientConnectorError)
            if changes and not refused:
                raise outcome_unknown(str(self._address)) from None
            if isinstance(error, TimeoutError):
                raise timed_out(str(self._address), within_s) from None
            raise unreachable(str(self._address), str(error) or type(error).__name__) from None
        if answer.status in _EXPECTED:
            return answer
        detail = f"{answer.status} {answer.body}"
        if changes and _is_server_error(answer):  # the server may have lost its leader during the write
            raise outcome_unknown(str(self._address), f"answered a change with: {detail}")
        raise unreachable(str(self._address), detail)

    async def _request(self, method: str, path: str, json: Any) -> _Answer:
        """Send one request to the current server. The body is text unless the status is in _EXPECTED."""
        server = self._address.servers[self._server_index % len(self._address.servers)]
        scheme = "https" if self._address.tls is not None else "http"
        async with self._open().request(method, f"{scheme}://{server}/v1/{path}", json=json) as answer:
            index = int(answer.headers.get("X-Consul-Index", "0"))
            if answer.status not in _EXPECTED:
                result = _Answer(answer.status, index, (await answer.text())[:200].strip())
            else:
                body = await answer.json(content_type=None) if answer.status != _NOT_FOUND else None
                result = _Answer(answer.status, index, body)
        if _is_server_error(result):
            self._server_index += 1
        return result

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            token = self._address.password.reveal().decode()
            headers = {"X-Consul-Token": token} if token else {}
            tls = self._address.tls.context() if self._address.tls is not None else True
            self._session = aiohttp.ClientSession(headers=headers, connector=aiohttp.TCPConnector(ssl=tls))
            # aiohttp would resend a write after a broken connection, and the repeat would fail its check.
            self._session._retry_connection = False  # noqa: SLF001
        return self._session


def _is_server_error(answer: _Answer) -> bool:
    """Report whether the server is overloaded or failing, for example because it has no leader."""
    return answer.status == _BUSY or answer.status >= 500


def _entry(row: Mapping[str, Any]) -> Entry:
    return Entry(b64decode(row["Value"] or ""), int(row["ModifyIndex"]))
