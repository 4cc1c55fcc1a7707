"""A manager and two workers, each with a disk of its own, and both with one shared file system."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.e2e.labs import Swarm
from tests.engine import engine as engines

from swarmnet.cli.lab.daemons import Daemon
from swarmnet.lab import Lab, running

WORKERS: Final = ("w1", "w2")
THIS_RELEASE: Final = Path(sys.executable).parent


class Site:
    """A swarm with the network `apps`. `disk` and `shared` are the mount points on each worker."""

    def __init__(self, lab: Lab, folder: Path, cleanup: ExitStack, *, with_engines: bool) -> None:
        self.lab, self.swarm = lab, Swarm(lab)
        self.disk, self.shared = folder / "disk", folder / "shared"
        self.engines: dict[str, engines.Engine] = {}
        self._folder, self._cleanup, self._with_engines = folder, cleanup, with_engines
        self._disks = {host: folder / f"disk-{host}" for host in WORKERS}
        self.server = folder / "server"
        """The shared files, as seen from outside the lab."""
        for each in self.disk, self.shared, self.server, *self._disks.values():
            each.mkdir()

    def form(self, programs: Path) -> None:
        self.start("m1", programs)
        self.swarm.ask("swarm init")
        self.swarm.ask("network create apps")
        for host in WORKERS:
            self._equip(host)
            self.start(host, programs)
            self.swarm.join(host)

    def make_directory(self, name: str) -> None:
        """Create an empty directory on each disk, and one on the shared file system."""
        for parent in self.server, *self._disks.values():
            (parent / name).mkdir()
            (parent / name).chmod(0o777)

    def start(self, host: str, programs: Path = THIS_RELEASE) -> None:
        """Start a host's daemon from the programs in that directory."""
        options = ["--advertise-addr", self.lab.host(host).address]
        options += ["--docker-host", self.engines[host].url] if host in self.engines else []
        daemon = Daemon.on(self.lab, host, "worker" if host in WORKERS else "manager")
        environment = {"PATH": f"{programs}:{os.environ['PATH']}", "SWARMNET_ALLOWED_REGISTRIES": ""}
        daemon.last_start.write_text(json.dumps([[f"swarmnet-{daemon.kind}", *options], environment]))
        daemon.start_as_before()
        daemon.wait_until_answering()

    def boot(self, host: str) -> None:
        """Boot a worker's host. As under systemd, its daemon starts after its mounts and its engine."""
        last_start = Daemon.on(self.lab, host).last_start
        disabled = last_start.move(last_start.with_suffix(".disabled"))
        self.lab.boot(host)
        self._equip(host)
        disabled.move(last_start)
        Daemon.on(self.lab, host).start_as_before()

    def _equip(self, host: str) -> None:
        for argv in (
            ["mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/run/docker"],
            ["mount", "--bind", self._disks[host], self.disk],
            ["bindfs", "-o", "allow_other", self.server, self.shared],  # a FUSE mount stands for NFS
        ):
            self.lab.run(host, list(map(str, argv))).check_returncode()
        if self._with_engines:
            self._start_volume_plugin(host)
            self._start_engine(host)

    def _start_volume_plugin(self, host: str) -> None:
        script = Path(__file__).with_name("volume_plugin.py")
        argv = [sys.executable, str(script), "cluster", f"{self.shared}/plugin"]
        plugin = self._cleanup.enter_context(self.lab.popen(host, argv, stdout=subprocess.PIPE))
        self._cleanup.callback(plugin.kill)
        assert plugin.stdout
        assert plugin.stdout.readline() == b"ready\n"

    def _start_engine(self, host: str) -> None:
        if engine := self.engines.get(host):
            engine.stop()
            engine.start()
            return
        (folder := self._folder / host).mkdir()
        started = engines.running(folder, engines.host_of(self.lab, host))
        self.engines[host] = self._cleanup.enter_context(started)


@contextmanager
def running_site(folder: Path, *, with_engines: bool, programs: Path = THIS_RELEASE) -> Iterator[Site]:
    hosts = ["m1", *WORKERS]
    with running(managers=0, workers=0, hosts=hosts, logs=folder / "logs") as lab, ExitStack() as cleanup:
        site = Site(lab, folder, cleanup, with_engines=with_engines)
        site.form(programs)
        yield site
