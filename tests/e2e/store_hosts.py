"""A lab for cluster store mode: one host runs a key-value store, and the others run workers."""

import json
import os
import signal
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from tests.kv.certificates import write_certificates
from tests.kv.servers import command
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet import lab as labs
from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.cli.connection.channels import connect_error
from swarmnet.cli.connection.daemons import Daemon
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.connection.manager import Manager
from swarmnet.core.errors import SwarmnetError
from swarmnet.lab import Lab
from swarmnet.worker.network.kvstore.stores.address import PORTS, SHORTEST_TTL_S

STORE: Final = "kv"
HOSTS: Final = ("h1", "h2", "h3")
_PING: Final = ("ping", "-c", "3", "-i", "0.2")
"""Three pings, of which one must succeed: the first may arrive before the peer has learned of the sender."""
_PRINT_PID: Final = ("sh", "-c", 'echo $$; exec "$@" >&2', "sh")
"""A command prefix that prints the command's PID inside the lab."""


class Hosts:
    """A lab of bare hosts, one of which runs a key-value store of the type `kind`."""

    def __init__(self, lab: Lab, folder: Path, kind: str, *, tls: bool) -> None:
        self.lab, self.folder, self.kind, self.tls = lab, folder, kind, tls
        if tls:
            write_certificates(folder, lab.host(STORE).address)
            (folder / "keys").touch(mode=0o600)
            (folder / "keys").write_text(b64encode(os.urandom(32)).decode())
        self.started: dict[str, tuple[str, int, subprocess.Popen[str]]] = {}
        """Started processes by name: the host, the PID inside the lab, and the nsenter process outside it."""
        self.data = 0

    def start_store(self, *, empty: bool = False) -> None:
        self.data += empty
        folder = self.folder / f"store{self.data}"
        folder.mkdir(exist_ok=True)
        tls = self.folder if self.tls else None
        argv = command(self.kind, folder, self.lab.host(STORE).address, PORTS[self.kind], tls=tls)
        self.start(STORE, STORE, [*argv, *(["--unsafe-no-fsync"] if self.kind == "etcd" else [])])

    def start_workers(self, *hosts: str, has_store: bool = True) -> None:
        """Start workers and wait until they respond and, if `has_store`, can read from the store."""
        for host in hosts:
            self.start_worker(host)
        for host in hosts:
            eventually(partial(self._answers, host, has_store=has_store), f"{host} answers")

    def start_worker(self, host: str, address: str = "", *more: str) -> None:
        """Start a worker that advertises `address` (default: the host's own), with the extra flags `more`."""
        ttl_s = 15 if self.tls else max(4, SHORTEST_TTL_S[self.kind])
        options = {"kv.path": "test", "discovery.ttl": str(ttl_s)}
        if self.tls:
            files = {"kv.cacertfile": "root", "kv.certfile": "certificate", "kv.keyfile": "key"}
            options |= {name: f"{self.folder}/{file}.pem" for name, file in files.items()}
        argv = ["--cluster-store", f"{self.kind}://{self.lab.host(STORE).address}"]
        argv += [
            part for name, value in options.items() for part in ("--cluster-store-opt", f"{name}={value}")
        ]
        argv += ["--cluster-store-keys", f"{self.folder}/keys"] if self.tls else []
        argv += ["--cluster-advertise", address or self.lab.host(host).address, *more]
        self.lab.start(host, daemon="worker", options=argv, wait=False)

    def ask(self, host: str) -> Manager:
        """Return an API client for the host's worker, which is much faster than running the CLI."""
        return Manager([self._endpoint(host)])

    def daemon(self, host: str) -> Daemon:
        return Daemon("worker", self._endpoint(host))

    def _endpoint(self, host: str) -> Endpoint:
        return Endpoint(path=f"{self.lab.run_dir(host)}/worker.sock")

    def _answers(self, host: str, *, has_store: bool) -> bool:
        if connect_error(self._endpoint(host)):
            return False
        try:
            with closing(self.ask(host)) as managers:
                managers.ListNetworks(control_pb2.ListRequest())
        except SwarmnetError:
            return not has_store
        return True

    def start(self, name: str, host: str, argv: list[str], *, within: tuple[str, ...] = ()) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            full_argv = [*within, *_PRINT_PID, *argv]
            process = self.lab.popen(host, full_argv, stdout=subprocess.PIPE, stderr=log, text=True)
        assert process.stdout is not None
        self.started[name] = host, int(process.stdout.readline()), process

    def signal(self, name: str, number: signal.Signals) -> None:
        host, pid, _ = self.started[name]
        assert self.lab.run(host, ["sh", "-c", f"kill -{number.value} {pid}"]).returncode == 0

    def kill(self, name: str) -> None:
        self.signal(name, signal.SIGKILL)
        _reap(self.started.pop(name)[2])

    def run(self, host: str, *command: str) -> subprocess.CompletedProcess[str]:
        return self.lab.run(host, ["swarmnet", *command])

    def ok(self, host: str, *command: str) -> str:
        done = self.run(host, *command)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def finds(self, host: str, name: str) -> None:
        """Wait until a process on `host` can ping `name` on the network `blue`."""
        ping = ("run", "--network", "blue", "--name", "client", "host", *_PING, name)
        eventually(lambda: self.run(host, *ping).returncode == 0, f"{host} reaches {name}")

    def process(self, host: str, name: str, network: str) -> tuple[int, str]:
        """Start a process in a new network namespace, connected to `network`. Return its PID and address."""
        self.start(name, host, ["sleep", "infinity"], within=("unshare", "--net"))
        pid = self.started[name][1]
        request = local_pb2.ConnectRequest(network=network, pid=pid, name=name)
        return pid, self.daemon(host).call_endpoints(lambda stub: stub.Connect, request).address.split("/")[0]

    def present(self, host: str, name: str) -> bool:
        """Report whether `host` sees a live lease for the host of the container `name`."""
        (network,) = json.loads(self.ok(host, "network", "inspect", "blue"))
        return any(each["HostPresent"] for each in network["Containers"].values() if each["Name"] == name)

    def reaches(self, host: str, pid: int, address: str) -> bool:
        argv = ["ping", "-c", "1", "-W", "1", address]
        return self.lab.run(host, argv, namespace=f"/proc/{pid}/ns/net").returncode == 0


def _reap(waiting: subprocess.Popen[str]) -> None:
    """Wait for the nsenter of an exited program. Resume it first: nsenter stops whenever its child does."""
    waiting.send_signal(signal.SIGCONT)
    waiting.communicate(timeout=TIMEOUT_S)


@contextmanager
def running(folder: Path, kind: str = "etcd", *, managers: int = 0, tls: bool = False) -> Iterator[Hosts]:
    """Yield a lab with a store, workers on h1 and h2, and an idle h3.

    With `tls`, the store requires client certificates and holds the keys of encrypted networks.
    """
    with (
        ExitStack() as after_the_lab,
        labs.running(managers=managers, workers=0, hosts=[STORE, *HOSTS], logs=folder) as lab,
    ):
        hosts = Hosts(lab, folder, kind, tls=tls)
        after_the_lab.callback(lambda: [_reap(waiting) for _, _, waiting in hosts.started.values()])
        hosts.start_store()
        hosts.start_workers(*HOSTS[:2])
        yield hosts
