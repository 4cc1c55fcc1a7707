"""A fake Consul agent that implements the documented HTTP endpoints that a cluster store uses.

See https://developer.hashicorp.com/consul/api-docs/kv, /txn and /session. Debian has no Consul package.

  Run: python consul_stand_in.py HOST PORT [FOLDER with certificates]
"""

import asyncio
import ssl
import sys
from collections.abc import Container, Mapping
from typing import Any, Final
from uuid import uuid4

from aiohttp import web

Row = dict[str, Any]
_WAIT_S: Final = 300.0
_DENIED: Final = "Permission denied"


class Agent:
    """The agent's state. With `tokens`, a request needs one that may write its "keys" or "sessions"."""

    def __init__(self, tokens: Mapping[str, Container[str]] | None = None) -> None:
        self.tokens = tokens
        self.rows: dict[str, Row] = {}
        self.index = 1
        self.awaited_index = 0
        self.changed = asyncio.Condition()
        self.sessions: dict[str, tuple[float, asyncio.TimerHandle]] = {}
        self.jobs: set[asyncio.Task[None]] = set()

    async def read(self, request: web.Request) -> web.Response:
        """Handle GET /v1/kv/KEY. ?recurse or ?keys reads a prefix, and ?index=N waits for a change."""
        key, after = request.match_info["key"], int(request.query.get("index", "0"))
        lists = "recurse" in request.query or "keys" in request.query
        if not self._may(request, "keys"):  # a denied prefix looks empty
            headers = {"X-Consul-Index": str(self.index)}
            return web.Response(status=404 if lists else 403, text=_DENIED, headers=headers)
        wait_s = float(request.query.get("wait", f"{_WAIT_S}s").removesuffix("s"))
        self.awaited_index = after
        async with self.changed:
            try:
                async with asyncio.timeout(wait_s):
                    await self.changed.wait_for(lambda: self.index > after)
            except TimeoutError:
                pass
            rows = [
                row
                for name, row in sorted(self.rows.items())
                if name == key or (lists and name.startswith(key))
            ]
            headers = {"X-Consul-Index": str(self.index)}
        if not rows:
            return web.Response(status=404, headers=headers)
        return web.json_response(
            [row["Key"] for row in rows] if "keys" in request.query else rows, headers=headers
        )

    async def delete_tree(self, request: web.Request) -> web.Response:
        """Handle DELETE /v1/kv/PREFIX?recurse."""
        prefix = request.match_info["key"]
        self._commit({key: row for key, row in self.rows.items() if not key.startswith(prefix)})
        await self._notify()
        return web.json_response(data=True)

    async def transact(self, request: web.Request) -> web.Response:
        """Handle PUT /v1/txn: apply all operations, or none with status 409."""
        after = dict(self.rows)
        results = []
        if not self._may(request, "keys"):
            errors = [{"OpIndex": 0, "What": f"{_DENIED}: token lacks permission 'key:write'"}]
            return web.json_response({"Results": None, "Errors": errors}, status=409)
        for position, operation in enumerate(await request.json()):
            if (error := self._apply(after, operation["KV"])) is not None:
                errors = [{"OpIndex": position, "What": error}]
                return web.json_response({"Results": None, "Errors": errors}, status=409)
            if operation["KV"]["Verb"] in ("cas", "lock"):
                results.append({"KV": {**after[operation["KV"]["Key"]], "Value": None}})
        self._commit(after)
        await self._notify()
        return web.json_response({"Results": results, "Errors": None})

    async def create_session(self, request: web.Request) -> web.Response:
        wanted: Mapping[str, str] = await request.json()
        assert (wanted["Behavior"], wanted["LockDelay"]) == ("delete", "1ms")  # it must be above 0
        if not self._may(request, "sessions"):
            return web.Response(status=403, text=_DENIED)
        id_, ttl_s = str(uuid4()), float(wanted["TTL"].removesuffix("s"))
        self._arm(id_, ttl_s)
        return web.json_response({"ID": id_})

    async def renew_session(self, request: web.Request) -> web.Response:
        id_ = request.match_info["id"]
        if id_ not in self.sessions:
            return web.Response(status=404, text=f"Session id '{id_}' not found")
        ttl_s, timer = self.sessions[id_]
        timer.cancel()
        self._arm(id_, ttl_s)
        return web.json_response([{"ID": id_}])

    def _may(self, request: web.Request, what: str) -> bool:
        if self.tokens is None:
            return True
        token = request.headers.get("X-Consul-Token", "")
        if token and token not in self.tokens:
            raise web.HTTPForbidden(text="ACL not found")
        return what in self.tokens.get(token, ())

    def _apply(self, rows: dict[str, Row], wanted: Mapping[str, Any]) -> str | None:
        """Apply one operation to `rows`. Return the reason if its check fails."""
        key, verb = wanted["Key"], wanted["Verb"]
        index = rows[key]["ModifyIndex"] if key in rows else 0
        match verb:
            case "check-not-exists":
                return "key exists" if index else None
            case "check-index" | "cas" | "delete-cas" if index != wanted["Index"]:
                return "index is stale"
            case "lock" if wanted["Session"] not in self.sessions:
                return "invalid session"
            case "lock" if rows.get(key, {}).get("Session", wanted["Session"]) != wanted["Session"]:
                return "lock is already held"
            case "delete-cas":
                rows.pop(key, None)
            case "cas" | "lock":
                held = {"Session": wanted["Session"]} if verb == "lock" else {}
                kept = {"Session": rows[key]["Session"]} if "Session" in rows.get(key, {}) else {}
                row = {"Key": key, "Value": wanted["Value"], "ModifyIndex": self.index + 1}
                rows[key] = {**row, **kept, **held}
        return None

    def _commit(self, rows: dict[str, Row]) -> None:
        """Commit `rows`. The caller must not have awaited since copying them, or a change could be lost."""
        self.rows, self.index = rows, self.index + 1

    async def _notify(self) -> None:
        async with self.changed:
            self.changed.notify_all()

    def _arm(self, id_: str, ttl_s: float) -> None:
        self.sessions[id_] = ttl_s, asyncio.get_running_loop().call_later(ttl_s, self.expire, id_)

    def expire(self, id_: str) -> None:
        self.sessions.pop(id_)[1].cancel()
        self._commit({key: row for key, row in self.rows.items() if row.get("Session") != id_})
        job = asyncio.create_task(self._notify())
        self.jobs.add(job)
        job.add_done_callback(self.jobs.discard)


def application(tokens: Mapping[str, Container[str]] | None = None) -> web.Application:
    return routes_of(Agent(tokens))


def routes_of(agent: Agent) -> web.Application:
    app = web.Application(client_max_size=1 << 19)
    app.add_routes(
        [
            web.get("/v1/kv/{key:.*}", agent.read),
            web.delete("/v1/kv/{key:.*}", agent.delete_tree),
            web.put("/v1/txn", agent.transact),
            web.put("/v1/session/create", agent.create_session),
            web.put("/v1/session/renew/{id}", agent.renew_session),
        ]
    )
    return app


def _tls(folder: str) -> ssl.SSLContext:
    """Return a server context that, like Consul, only requires a client certificate from the same root."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(f"{folder}/root.pem")
    context.load_cert_chain(f"{folder}/certificate.pem", f"{folder}/key.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    return context


if __name__ == "__main__":
    host, port, *folders = sys.argv[1:]
    context = _tls(folders[0]) if folders else None
    web.run_app(application(), host=host, port=int(port), ssl_context=context, print=None)
