"""The hosts: each has a worker, a Docker engine and a Compose project."""

import json
import os
import re
import shutil
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final

from tests.engine.engine import IMAGE, Engine, host_of, tools
from tests.faults.store.judge import Endpoint
from tests.faults.store.model import HOSTS, LIVE_RESTORE, PROCESS, PROCESS_HOST, SUBNET, Service, State
from tests.faults.store.store import Store
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.connection.endpoint import Endpoint as Socket
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.lab.instance import RUN_DIR
from swarmnet.core.errors import SwarmnetError
from swarmnet.lab import Lab

NETWORK: Final = "apps"
_COMPOSE: Final = Path(sys.executable).with_name("docker-compose-v2")
_TTL_S: Final = 15


def new_key() -> str:
    return b64encode(os.urandom(32)).decode()


class Hosts:
    def __init__(self, lab: Lab, folder: Path, store: Store, name_server: str) -> None:
        self._lab, self._folder, self._store, self._name_server = lab, folder, store, name_server
        self.engines: dict[str, Engine] = {}
        self.key = new_key()
        self._process: subprocess.Popen[bytes] | None = None
        self._attached: Endpoint | None = None
        (folder / "resolv.conf").write_text(f"nameserver {name_server}\n")
        # A lab's hosts share /run. This gives each its own plugins and shims, which a power cut removes.
        for each in ("docker", "containerd"):
            Path("/run", each).symlink_to(RUN_DIR)
        for host in HOSTS:
            (own := folder / host).mkdir()
            (own / "log").symlink_to(lab.logs / f"{host}.dockerd.log")
            self.engines[host] = Engine(own, host_of(lab, host), live_restore=host in LIVE_RESTORE)
            self.write_keys(host, [self.key])

    def start(self) -> None:
        for host in HOSTS:
            self.start_worker(host)
            self.engines[host].start(TIMEOUT_S)
            self.engines[host].docker("import", "-", IMAGE, given=tools())
        self.await_store(HOSTS)

    def write_keys(self, host: str, keys: Sequence[str]) -> None:
        (file := self._folder / host / "keys").touch(mode=0o600)
        file.write_text("".join(f"{each}\n" for each in keys))

    def start_worker(self, host: str) -> None:
        options = [
            f"--cluster-store-opt={each}" for each in (*self._store.options, f"discovery.ttl={_TTL_S}")
        ]
        options += [f"--cluster-store={self._store.url}", f"--cluster-store-keys={self._folder / host}/keys"]
        options += [f"--cluster-advertise={self._lab.host(host).address}"]
        options += [f"--docker-host={self.engines[host].url}", f"--resolv-conf={self._folder}/resolv.conf"]
        self._lab.start(host, daemon="worker", options=options)

    def await_store(self, hosts: Sequence[str]) -> None:
        """Wait until the hosts' workers can read the store."""

        def reads(host: str) -> bool:
            with closing(Manager([Socket(path=str(self._lab.socket(host, "worker")))])) as worker:
                worker.ListNetworks(control_pb2.ListRequest())
            return True

        for host in hosts:
            eventually(lambda each=host: reads(each), f"{host} reads the store", ignoring=(SwarmnetError,))

    def await_network(self, host: str) -> None:
        listed = ("network", "ls", "--quiet", f"--filter=name=^{NETWORK}$")
        eventually(lambda: self.engines[host].docker(*listed), f"the engine of {host} lists the network")

    def power_off(self, host: str) -> None:
        self._lab.power_off(host)
        self.engines[host].stop()
        shutil.rmtree(self._folder / host / "exec")  # an engine keeps these in /run
        (self._folder / host / "pid").unlink()
        if host == PROCESS_HOST:
            self.end_process()

    def swarmnet(self, host: str, *words: str) -> str:
        done = self._lab.run(host, ["swarmnet", *words])
        assert not done.returncode, f"`swarmnet {' '.join(words)}` on {host}: {done.stdout}{done.stderr}"
        return done.stdout

    def compose(self, state: State, host: str, *words: str) -> None:
        """Run Compose on the host's project, as `state` describes it."""
        services = {each.name: self._service(each) for each in state.services if each.host == host}
        file = self._folder / host / "compose.json"
        file.write_text(json.dumps({"services": services, "networks": {NETWORK: {"external": True}}}))
        done = subprocess.run(
            [_COMPOSE, f"--project-name={host}", f"--file={file}", *words],
            env={"DOCKER_HOST": self.engines[host].url, "DOCKER_CONFIG": str(self._folder / "client")},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert not done.returncode, f"`compose {' '.join(words)}` on {host}: {done.stderr[-1000:]}"

    def _service(self, service: Service) -> dict[str, Any]:
        network: dict[str, Any] = {"aliases": [service.alias]} if service.alias else {}
        network |= {"ipv4_address": service.address} if service.address else {}
        return {
            "image": IMAGE,
            "pull_policy": "never",
            "command": ["httpd", "-f", "-h", "/etc"],
            "stop_signal": "SIGKILL",  # as process 1, httpd ignores SIGTERM
            "restart": "always",
            "scale": service.replicas,
            "dns": [self._name_server],
            "networks": {NETWORK: network},
            "ports": [f"{service.port}:80"] if service.port else [],
        }

    def attach_process(self) -> None:
        (www := self._folder / "www").mkdir(exist_ok=True)
        (www / "hostname").write_text(f"{PROCESS}\n")
        script = f"ip link set lo up; echo; exec busybox httpd -f -h {www}"
        argv = ["unshare", "--net", "sh", "-c", script]
        self._process = self._lab.popen(PROCESS_HOST, argv, stdout=subprocess.PIPE)
        with self._process.stdout as ready:
            ready.readline()
        pid = self._process.pid
        self.swarmnet(PROCESS_HOST, "attach", str(pid), f"--network={NETWORK}", f"--name={PROCESS}")
        self._attached = Endpoint(PROCESS, _address_in(pid), pid, PROCESS)

    def end_process(self) -> None:
        self._process.kill()
        self._process.wait()
        self._attached = None

    def endpoints(self, host: str) -> Iterator[Endpoint]:
        """Yield what runs on the host with an address on the network."""
        if host == PROCESS_HOST and self._attached:
            yield self._attached._replace(address=_address_in(self._attached.pid))
        if ids := self.engines[host].docker("ps", "--quiet").split():
            for each in json.loads(self.engines[host].docker("inspect", *ids)):
                if (pid := each["State"]["Pid"]) and (address := _address_in(pid)):
                    yield Endpoint(each["Name"][1:], address, pid, each["Config"]["Hostname"])


def _address_in(pid: int) -> str:
    """Return the address that the process really has on the network, or "" if it has none."""
    try:
        routes = Path(f"/proc/{pid}/net/fib_trie").read_text()
    except OSError:
        return ""
    own = set(re.findall(r"(\S+)\s+/32 host LOCAL", routes))
    return " ".join(sorted(each for each in own if ip_address(each) in ip_network(SUBNET)))
