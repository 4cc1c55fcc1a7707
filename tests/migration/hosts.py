"""Three lab hosts that run a real Docker swarm. On each, `docker` and `swarmnet` work as on a server."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.engine.engine import Engine, host_of
from tests.migration import image
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.outside import has_own_kernel
from swarmnet.lab import Lab, running

NAMES: Final = ("h1", "h2", "h3")
MANAGER: Final = NAMES[0]
STACK_FILE: Final = Path(__file__).with_name("stack.yml")
PORTS: Final = {"shop": 8080, "blog": 8081}
DATABASE_HOSTS: Final = {"shop": "h2", "blog": "h3"}
NOTE: Final = "only-for-the-encrypted-network"
"""The content of each stack's config. It travels only from the front end to the database."""
_PAGE: Final = Path(__file__).parents[2] / "docs/beside-docker.md"
_INHERITANCE: Final = Path("/proc/sys/net/core/devconf_inherit_init_net")
"""With 3, a namespace takes its creator's settings. Docker's load balancers need their host's forwarding."""
_PREPARE: Final = """
ip route add default via 10.133.0.1
for each in /run/docker /run/containerd; do mkdir -p $each; mount -t tmpfs run $each; done
ln -s {socket} /run/docker/own.sock
ln -sfn /run/docker/own.sock /run/docker.sock
mount --bind {resolvers} /etc/resolv.conf
"""
"""The hosts share /run, so the engine's usual socket is a link into a directory that each has for itself."""


class Hosts:
    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab, self._folder = lab, folder
        self.options: dict[str, list[str]] = {}
        self.engines = {name: self._new_engine(name) for name in NAMES}

    def _new_engine(self, host: str) -> Engine:
        def popen(argv: list[str], **options: object) -> subprocess.Popen[bytes]:
            offline = {"DOCKER_SERVICE_PREFER_OFFLINE_IMAGE": "1"}
            return host_of(self.lab, host)(argv, env=offline, **options)

        (folder := self._folder / host).mkdir()
        (folder / "log").symlink_to(self.lab.logs / f"{host}.docker.log")
        return Engine(folder, popen, live_restore=False)

    def attempt(self, host: str, script: str) -> subprocess.CompletedProcess[str]:
        return self.lab.run(host, ["bash", "-eo", "pipefail", "-c", script], timeout_s=TIMEOUT_S)

    def sh(self, host: str, script: str) -> str:
        """Run a shell script on a host, assert that it succeeds, and return its output."""
        done = self.attempt(host, script)
        assert done.returncode == 0, f"{host}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def address(self, host: str) -> str:
        return self.lab.host(host).address

    def form_docker_swarm(self) -> None:
        image.write(archive := self._folder / "image.tar")
        (resolvers := self._folder / "resolv.conf").write_text(
            "nameserver 10.133.0.1\n"
        )  # or Docker uses public ones

        def start(host: str) -> None:
            self.sh(host, _PREPARE.format(socket=self._folder / host / "docker.sock", resolvers=resolvers))
            self.engines[host].start(TIMEOUT_S)
            self.sh(host, f"docker import --change {shlex.quote(image.SETTINGS)} {archive} {image.NAME}")

        with ThreadPoolExecutor() as pool:
            list(pool.map(start, NAMES))
        archive.unlink()
        self.sh(MANAGER, "docker swarm init")
        token = self.sh(MANAGER, "docker swarm join-token -q worker")
        for host in NAMES[1:]:
            self.sh(host, f"docker swarm join --token {token} {self.address(MANAGER)}")

    def deploy_in_docker(self, stack: str) -> None:
        self.sh(
            MANAGER,
            f"""
            docker node update --label-add db={stack} {DATABASE_HOSTS[stack]}
            head -c 12 /dev/urandom | base64 | docker secret create {stack}_password -
            echo {NOTE} | docker config create {stack}_note -
            export STACK={stack} PORT={PORTS[stack]}
            docker stack deploy --detach --resolve-image never -c {STACK_FILE} {stack}
            """,
        )

    def start_swarmnet(self) -> None:
        """Follow docs/beside-docker.md. The lab stands in for systemd."""
        settings, units, init, join = re.findall(r"(?m)(?:^ {8}.*\n)+", _PAGE.read_text())
        variables = dict(each.split("=", 1) for each in shlex.split(settings))
        for kind, place in re.findall(r"systemctl enable --now swarmnet-(\w+) +# on (.*)", units):
            self.options[kind] = variables[f"SWARMNET_{kind.upper()}_OPTIONS"].split()
            for host in {"Docker's managers": [MANAGER], "each host": NAMES}[place]:
                self.lab.start(host, daemon=kind, options=self.options[kind])
        said = self.sh(MANAGER, f"exec 2>&1; {init}")
        token = re.findall(r"SWMTKN\S+", said)[0]
        join = join.replace("TOKEN", token).replace("192.0.2.1", self.address(MANAGER))
        said += "".join(self.sh(host, f"exec 2>&1; {join}") for host in NAMES[1:])
        assert "Warning" not in said

    def restart_worker(self, host: str) -> None:
        self.lab.stop(host, daemon="worker", keep_sockets=True)
        self.lab.start(host, daemon="worker", options=self.options["worker"])


@contextmanager
def docker_swarm(folder: Path, logs: Path) -> Iterator[Hosts]:
    """Yield the hosts once Docker's swarm has formed. The lab has a further host, `client`."""
    assert has_own_kernel(), "this changes a setting of the kernel: run it with `make test-migration`"
    _INHERITANCE.write_text("3")
    with running(managers=0, workers=0, hosts=[*NAMES, "client"], logs=logs) as lab, ExitStack() as engines:
        hosts = Hosts(lab, folder)
        for engine in hosts.engines.values():
            engines.callback(engine.kill)
        hosts.form_docker_swarm()
        yield hosts
