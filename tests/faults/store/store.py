"""A store of three members that require client certificates, and direct access to its keys."""

import json
import ssl
import subprocess
import urllib.request
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from tests.faults.store.model import MEMBERS
from tests.faults.store.probes import Probes
from tests.kv import servers
from tests.kv.certificates import write_certificates
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.network.kvstore.records import ROOT
from swarmnet.lab import Lab
from swarmnet.worker.network.kvstore.stores import address
from swarmnet.worker.network.kvstore.stores.open import open_store
from swarmnet.worker.network.kvstore.stores.store import ABSENT, KeyValueStore

T = TypeVar("T")

_PREFIX: Final = "test"
_ROOT: Final = f"{_PREFIX}/{ROOT}"
_TLS_FILES: Final = {"kv.cacertfile": "root", "kv.certfile": "certificate", "kv.keyfile": "key"}
_SLOW_ETCD: Final = ("--heartbeat-interval=500", "--election-timeout=3000", "--unsafe-no-fsync")
"""With etcd's defaults, members that share one slow CPU with the hosts would keep electing leaders."""


class Store:
    def __init__(self, lab: Lab, folder: Path, kind: str, probes: Probes) -> None:
        self._lab, self._folder, self._kind, self._run = lab, folder, kind, probes.run
        self._addresses = {each: lab.host(each).address for each in MEMBERS}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._tls, self._renewals = folder / "tls", 0
        self.url = self._url(MEMBERS)
        self.options = [f"{option}={self._tls}/{name}.pem" for option, name in _TLS_FILES.items()]
        self.renew_certificates()

    def renew_certificates(self) -> None:
        """Replace all TLS files at once. They have a new root, so a restarted member refuses the old ones."""
        self._renewals += 1
        (new := self._folder / f"tls{self._renewals}").mkdir()
        write_certificates(new, *self._addresses.values())
        (link := self._folder / "link").symlink_to(new)
        link.replace(self._tls)

    def start(self, *members: str) -> None:
        """Start the members, boot their hosts if necessary, and wait until they serve."""
        if off := [each for each in members if not self._lab.is_on(each)]:
            self._lab.boot(*off)
        for each in members:
            with (self._lab.logs / f"{each}.log").open("ab") as log:
                self._running[each] = self._lab.popen(each, self._command(each), stdout=log, stderr=log)
        self.await_members(members)

    def stop(self, member: str) -> None:
        process = self._running.pop(member)
        process.terminate()
        process.wait()

    def power_off(self, *members: str) -> None:
        self._lab.power_off(*members)
        for each in members:
            self._running.pop(each).wait()

    def await_members(self, members: Iterable[str] = ()) -> None:
        """Wait until each of the members, by default all running ones, serves a read through the leader."""
        for each in members or self._running:
            eventually(
                lambda member=each: self._ask(lambda client: client.get(_ROOT + "networks"), member) or True,
                f"{each} serves",
                every_s=0.5,
                ignoring=(SwarmnetError,),
            )

    def read(self) -> dict[str, bytes]:
        """Return swarmnet's keys, without their prefix."""
        entries = self._ask(lambda client: client.scan(_ROOT))
        return {key.removeprefix(_ROOT): each.value for key, each in entries.items()}

    def write(self, changes: dict[str, bytes | None]) -> None:
        """Write the values, or delete the keys for None, whatever the hosts write meanwhile."""

        async def change(client: KeyValueStore, key: str, value: bytes | None) -> bool:
            entry = await client.get(key)
            if value is None:
                return entry is None or await client.delete(key, expect=entry.version)
            return bool(await client.put(key, value, expect=entry.version if entry else ABSENT))

        async def change_all(client: KeyValueStore) -> None:
            for key, value in changes.items():
                while not await change(client, _ROOT + key, value):
                    pass

        self._ask(change_all)

    def delete_all(self) -> None:
        """Delete swarmnet's keys as the store's own tools do."""
        server = f"{self._addresses[next(iter(self._running))]}:{address.PORTS[self._kind]}"
        root, certificate, key = (f"{self._tls}/{name}.pem" for name in _TLS_FILES.values())
        if self._kind == "zk":
            _delete_tree(server, ca=root, certfile=certificate, keyfile=key)
            return
        if self._kind == "etcd":
            ends = {"key": f"{_PREFIX}/", "range_end": f"{_PREFIX}0"}
            body = json.dumps({name: b64encode(each.encode()).decode() for name, each in ends.items()})
            request = urllib.request.Request(f"https://{server}/v3/kv/deleterange", body.encode())
        else:
            request = urllib.request.Request(f"https://{server}/v1/kv/{_PREFIX}/?recurse", method="DELETE")
        context = address.parse(self.url, self.options).tls.context()
        _opener(context).open(request).close()

    def _ask(self, ask: Callable[[KeyValueStore], Awaitable[T]], member: str = "") -> T:
        """Use a new connection, so that the test does not depend on how the product's clients reconnect."""
        where = address.parse(self._url([member or next(iter(self._running))]), self.options)

        async def connected() -> T:
            client = open_store(where)
            try:
                return await ask(client)
            finally:
                await client.close()

        return self._run(connected())

    def _url(self, members: Iterable[str]) -> str:
        return f"{self._kind}://{','.join(self._addresses[each] for each in members)}/{_PREFIX}"

    def _command(self, member: str) -> list[str]:
        (folder := self._folder / member).mkdir(exist_ok=True)
        places = [
            servers.Place(each, address.PORTS[self._kind], 8300, 8301) for each in self._addresses.values()
        ]
        argv = servers.member(self._kind, folder, MEMBERS.index(member), places, tls=self._tls)
        return [*argv, *_SLOW_ETCD] if self._kind == "etcd" else argv


def _opener(context: ssl.SSLContext) -> urllib.request.OpenerDirector:
    """Return an HTTPS client that ignores the environment's proxy."""
    return urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )


def _delete_tree(server: str, **tls: str) -> None:
    from kazoo.client import KazooClient
    from kazoo.exceptions import NoNodeError, NotEmptyError

    def delete(path: str) -> None:
        with suppress(NoNodeError, NotEmptyError):  # the hosts are already writing their keys back
            for child in client.get_children(path):
                delete(f"{path}/{child}")
            client.delete(path)

    client = KazooClient(server, use_ssl=True, **tls)
    client.start(TIMEOUT_S)
    try:
        delete(f"/{_PREFIX}")
    finally:
        client.stop()
        client.close()
