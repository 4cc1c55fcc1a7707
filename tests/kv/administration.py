"""What an operator does to a store with its own tools. The permissions are those of docs/store-access.md."""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final

import aiohttp
from aiohttp.test_utils import TestServer
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl
from tests.kv.consul_stand_in import application
from tests.kv.servers import HAS_REAL_CONSUL, configured, running
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import retry

USER: Final = "swarmnet"
OLD, NEW = "0ddba11e-0000-4000-8000-000000000001", "0ddba11e-0000-4000-8000-000000000002"
"""Passwords that are also valid as Consul tokens."""
_ROOT_SECRET: Final = "0ddba11e-0000-4000-8000-00000000000f"
MINIMAL: Final = {"etcd": ("read", "write"), "consul": ("keys", "sessions"), "zk": ("create",)}
"""What a host needs: on the keys under prod/swarmnet/, on Consul's sessions, and on the znode /prod."""
_CONSUL_RULES: Final = {
    "keys": 'key_prefix "prod/swarmnet/" { policy = "write" }',
    "sessions": 'session_prefix "" { policy = "write" }',
}


async def ask_etcd(url: str, what: str, token: str = "", /, **fields: object) -> Any:
    """Call etcd's JSON gateway, for operations that the client does not have."""
    return await _ask("POST", url, f"v3/{what}", {"Authorization": token} if token else {}, fields)


async def _ask(method: str, url: str, path: str, headers: dict[str, str], body: object = None) -> Any:
    where = f"http://{url.partition('://')[2]}/{path}"
    async with (
        aiohttp.ClientSession(headers=headers) as http,
        http.request(method, where, json=body) as answer,
    ):
        assert answer.status == 200, await answer.text()
        return await answer.json()


@contextmanager
def zookeeper(url: str, password: str = "") -> Iterator[Any]:
    """Yield a kazoo client of the operator, or of USER if there is a password."""
    login = f"{USER}:{password}" if password else f"admin:{_ROOT_SECRET}"
    client = KazooClient(url.partition("://")[2], timeout=TIMEOUT_S, auth_data=[("digest", login)])
    client.start(TIMEOUT_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def _range(prefix: str) -> dict[str, str]:
    start, end = (b64encode(each.encode()).decode() for each in (f"{prefix}/", f"{prefix}0"))
    return {"key": start, "range_end": end}


async def delete_tree(url: str, prefix: str) -> None:
    """Do what `etcdctl del --prefix`, `consul kv delete -recurse` and zkCli's `deleteall` do."""
    if url.startswith("etcd"):
        await ask_etcd(url, "kv/deleterange", **_range(prefix))
    elif url.startswith("consul"):
        await _ask("DELETE", url, f"v1/kv/{prefix}/?recurse", {})
    else:
        with zookeeper(url) as client:
            await asyncio.to_thread(client.delete, f"/{prefix}", recursive=True)


async def is_leader(url: str) -> bool:
    if url.startswith("etcd"):
        status = await ask_etcd(url, "maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])
    if url.startswith("consul"):
        return bool((await _ask("GET", url, "v1/agent/self", {}))["Stats"]["consul"]["leader"] == "true")
    host, _, port = url.partition("://")[2].partition(":")
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(b"srvr")
        return b"Mode: leader" in await reader.read()
    finally:
        writer.close()


async def assert_consul_lost_an_agent(url: str) -> None:
    assert await _ask("GET", url, "v1/health/state/critical", {})


async def deregister_from_consul(url: str, node: str) -> None:
    await _ask("PUT", url, "v1/catalog/deregister", {}, {"Node": node})


class Guard:
    """The operator of a store that denies everything that was not allowed."""

    def __init__(self, url: str) -> None:
        self.url, self.kind = url, url.partition(":")[0]
        self.stand_in_tokens: dict[str, tuple[str, ...]] = {}
        self._made: list[str] = []
        """The paths of the token and the policy in Consul's API."""

    async def allow(self, password: str, rights: tuple[str, ...]) -> None:
        """Give USER exactly these of the MINIMAL rights, and only with this password."""
        if self.kind == "etcd":
            token = await self.etcd_token()
            permission = {"permType": "".join(rights).upper(), **_range("prod/swarmnet")}
            await ask_etcd(self.url, "auth/role/grant", token, name=USER, perm=permission)
            await ask_etcd(self.url, "auth/user/changepw", token, name=USER, password=password)
        elif self.kind == "zk":
            own = [make_digest_acl(USER, password, **dict.fromkeys(rights, True))] if rights else []
            with zookeeper(self.url) as client:
                client.set_acls("/prod", [make_digest_acl("admin", _ROOT_SECRET, all=True), *own])
        elif HAS_REAL_CONSUL:
            while self._made:
                await self.ask_consul("DELETE", self._made.pop())
            rules = "\n".join(_CONSUL_RULES[each] for each in rights)
            policy = await self.ask_consul("PUT", "acl/policy", Name=USER, Rules=rules)
            token = await self.ask_consul("PUT", "acl/token", SecretID=password, Policies=[{"Name": USER}])
            self._made = [f"acl/policy/{policy['ID']}", f"acl/token/{token['AccessorID']}"]
        else:
            self.stand_in_tokens.clear()
            self.stand_in_tokens[password] = rights

    async def etcd_token(self) -> str:
        return str(
            (await ask_etcd(self.url, "auth/authenticate", name="root", password=_ROOT_SECRET))["token"]
        )

    async def ask_consul(self, method: str, path: str, **fields: object) -> Any:
        return await _ask(method, self.url, f"v1/{path}", {"X-Consul-Token": _ROOT_SECRET}, fields or None)


@asynccontextmanager
async def guarded(kind: str, folder: Path, *etcd_options: str) -> AsyncIterator[Guard]:
    """Run a store on which USER has no rights yet."""
    if kind == "etcd":
        with configured(kind, folder, "--bcrypt-cost=4", *etcd_options) as url:
            await ask_etcd(url, "auth/role/add", name=USER)
            for user in ("root", USER):
                await ask_etcd(url, "auth/user/add", name=user, password=_ROOT_SECRET)
                await ask_etcd(url, "auth/user/grant", user=user, role=user)
            await ask_etcd(url, "auth/enable")
            yield Guard(url)
    elif kind == "zk":
        with running(kind, folder) as url:
            with zookeeper(url) as client:
                client.create("/prod")
                client.set_acls("/", [make_acl("world", "anyone", read=True)])
            yield Guard(url)
    elif HAS_REAL_CONSUL:
        tokens = f'tokens {{ master = "{_ROOT_SECRET}", agent = "{_ROOT_SECRET}" }}'
        with configured(
            kind, folder, f'-hcl=acl {{ enabled = true, default_policy = "deny", {tokens} }}'
        ) as url:
            guard = Guard(url)
            await retry(lambda: guard.ask_consul("PUT", "acl/policy", Name="ready"), AssertionError)
            yield guard
    else:
        guard = Guard("consul://")
        async with TestServer(application(guard.stand_in_tokens)) as server:
            guard.url += f"{server.host}:{server.port}"
            yield guard
