"""A store-mode lab with encrypted networks, whose hosts start with a released version. It needs ESP."""

import re
import subprocess
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.previous_release import install_release
from tests.e2e.store_hosts import HOSTS, STORE, Hosts, _reap
from tests.support.waiting import eventually

from swarmnet import lab as labs
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.instance import host_environment
from swarmnet.core.network.kvstore.records import ROOT
from swarmnet.lab import Lab

PREFIX: Final = "test"
_DUMP: Final = """
import asyncio, base64, sys
from swarmnet.worker.network.kvstore.stores import address, open

async def main():
    root, url, *options = sys.argv[1:]
    store = open.open_store(address.parse(url, options))
    for key, entry in (await store.scan(root)).items():
        print(key.removeprefix(root), base64.b64encode(entry.value).decode())
    await store.close()

asyncio.run(main())
"""


class MixedHosts(Hosts):
    """Hosts whose worker and CLI are those in `old_bin` until `upgrade` replaces them."""

    def __init__(self, lab: Lab, folder: Path, old_bin: Path) -> None:
        super().__init__(lab, folder, "etcd", tls=True)
        self._old_bin, self.old = old_bin, set(HOSTS)
        self._url = f"etcd://{lab.host(STORE).address}"
        files = {"kv.cacertfile": "root", "kv.certfile": "certificate", "kv.keyfile": "key"}
        self._tls_options = [f"{name}={folder}/{file}.pem" for name, file in files.items()]

    def start_worker(self, host: str, address: str = "", *more: str) -> None:
        program = str(self._old_bin / "swarmnet-worker") if host in self.old else "swarmnet-worker"
        argv = [program, f"--cluster-store={self._url}/{PREFIX}", f"--cluster-store-keys={self.folder}/keys"]
        argv += [f"--cluster-store-opt={each}" for each in self._tls_options]
        argv += [f"--cluster-advertise={address or self.lab.host(host).address}", *more]
        Daemon.on(self.lab, host, "worker")._start(argv, host_environment())

    def upgrade(self, host: str) -> None:
        self.lab.stop(host)
        self.old.remove(host)
        self.start_workers(host)

    def cli(self, host: str) -> str:
        return str(self._old_bin / "swarmnet") if host in self.old else "swarmnet"

    def run(self, host: str, *command: str) -> subprocess.CompletedProcess[str]:
        return self.lab.run(host, [self.cli(host), *command])

    def attach(self, host: str, name: str, *networks: str) -> dict[str, str]:
        """Attach a new process as NAME-NETWORK with the host's own CLI. Return its addresses by network."""
        self.start(name, host, ["sleep", "infinity"], within=("unshare", "--net"))
        attach = partial(self.ok, host, "attach", str(self.started[name][1]))
        return {e: attach("--network", e, "--name", f"{name}-{e}").partition("/")[0] for e in networks}

    def forget_processes(self, host: str) -> None:
        """Forget the processes of a host that has lost power."""
        for name in [name for name, (own, _, _) in self.started.items() if own == host]:
            _reap(self.started.pop(name)[2])

    def copy_of_store(self) -> dict[str, bytes]:
        """Return the store's values by key, relative to ROOT."""
        done = self.lab.run(STORE, ["python", "-c", _DUMP, f"{PREFIX}/{ROOT}", self._url, *self._tls_options])
        assert done.returncode == 0, done.stderr
        rows = (line.partition(" ") for line in done.stdout.splitlines())
        return {key: b64decode(value) for key, _, value in rows}

    def sa_keys(self, host: str) -> set[bytes]:
        """Return the keys of the SAs in a host's kernel."""
        listing = self.lab.run(host, ["ip", "xfrm", "state"]).stdout
        return set(map(bytes.fromhex, re.findall(r"aead \S+ 0x(\w+)", listing)))

    def wait_for_contact(self, name: str, addresses: Mapping[str, str]) -> None:
        """Wait until the process `name` reaches another's addresses."""
        host, pid, _ = self.started[name]
        for each in addresses.values():
            eventually(partial(self.reaches, host, pid, each), f"{name} reaches {each}")


@contextmanager
def running(folder: Path, release: str) -> Iterator[MixedHosts]:
    """Yield a lab with an empty store, and no worker yet."""
    old_bin = install_release(release).parent
    with (
        ExitStack() as after_the_lab,
        labs.running(managers=0, workers=0, hosts=[STORE, *HOSTS], logs=folder) as lab,
    ):
        hosts = MixedHosts(lab, folder, old_bin)
        after_the_lab.callback(lambda: [_reap(waiting) for _, _, waiting in hosts.started.values()])
        hosts.start_store()
        yield hosts
