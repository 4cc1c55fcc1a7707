"""A stack with each kind of storage goes through an upgrade, an update, a drain and a reboot."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from bench.previous_release import install_release
from tests.e2e.labs import Swarm, run_cli_on
from tests.engine import engine as engines
from tests.engine.engine import IMAGE
from tests.support.waiting import eventually

from swarmnet.cli.lab.daemons import Daemon
from swarmnet.lab import running

pytestmark = pytest.mark.timeout(1800)

HOSTS = "e1", "e2"
PROGRAM = "trap 'exit 0' TERM; echo $$SWARMNET_TASK_ID >> /srv/starts; sleep 9999 & wait"
OWN = {"volume", "engine-volume", "bound"}
"""The kinds that hold a slot on its node."""
IN_ENGINE = {"engine-volume", "external", "plugin", "external-plugin"}


def stack(folder, revision):
    """Return a stack with a plain and a stateful service for each kind of storage."""
    services, volumes = {}, {}
    for role in "web", "db":
        disk, cluster = (f"{folder}/{each}/{role}" for each in ("disk", "cluster"))
        kinds = {
            "volume": {},
            "engine-volume": {},
            "bind": f"{disk}-bind",
            "shared-bind": f"{cluster}-shared-bind",
            "bound": {"driver_opts": {"type": "none", "o": "bind", "device": f"{disk}-bound"}},
            "shared-bound": {
                "driver_opts": {"type": "none", "o": "bind", "device": f"{cluster}-shared-bound"}
            },
            "file-system": {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
            "external": {"external": True},
            "plugin": {"driver": "cluster"},
            "external-plugin": {"external": True},
        }
        for kind, storage in kinds.items():
            name = f"{role}-{kind}"
            if isinstance(storage, dict):
                volumes[name] = storage
            if "bind" in kind or "bound" in kind or kind == "external":
                for parent in "disk", "server":
                    (folder / parent / name).mkdir(parents=True, exist_ok=True)
                    (folder / parent / name).chmod(0o777)
            services[name] = {
                "image": IMAGE if kind in IN_ENGINE else "host",
                "command": ["sh", "-c", PROGRAM],
                "environment": {"REVISION": revision},
                "volumes": [f"{name if name in volumes else storage}:/srv"],
                "networks": ["net"],
                "deploy": {"labels": {"swarmnet.stateful": "true"} if role == "db" else {}},
            }
    return {"services": services, "volumes": volumes, "networks": {"net": {"external": True}}}


class Site:
    """A manager and two workers with engines. A FUSE mount stands for a cluster file system."""

    def __init__(self, lab, folder, cleanup):
        self.lab, self.swarm, self.folder, self._cleanup = lab, Swarm(lab), folder, cleanup
        self.engines = {}

    def equip(self, host):
        """Give a host that has just booted its shared storage, its volume plugin and its engine."""
        self.lab.run(host, ["mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/run/docker"]).check_returncode()
        argv = ["bindfs", "-o", "allow_other", f"{self.folder}/server", f"{self.folder}/cluster"]
        self.lab.run(host, argv).check_returncode()
        script = Path(__file__).with_name("volume_plugin.py")
        argv = [sys.executable, str(script), "cluster", f"{self.folder}/cluster/plugin"]
        plugin = self._cleanup.enter_context(self.lab.popen(host, argv, stdout=subprocess.PIPE))
        self._cleanup.callback(plugin.kill)
        assert plugin.stdout.readline() == b"ready\n"
        if host in self.engines:
            self.engines[host].start()
            return
        (folder := self.folder / host).mkdir()
        self.engines[host] = self._cleanup.enter_context(
            engines.running(folder, engines.host_of(self.lab, host))
        )

    def define_external_volumes(self, host):
        engine = self.engines[host]
        for role in "web", "db":
            device = f"--opt=device={self.folder}/cluster/{role}-external"
            engine.docker("volume", "create", "--opt=type=none", "--opt=o=bind", device, f"{role}-external")
            engine.docker("volume", "create", "--driver=cluster", f"{role}-external-plugin")

    def start(self, host, programs):
        """Start a host's daemon from the programs in that directory."""
        kind = "worker" if host in HOSTS else "manager"
        options = ["--advertise-addr", self.lab.host(host).address]
        options += ["--docker-host", self.engines[host].url] if host in HOSTS else []
        daemon = Daemon.on(self.lab, host, kind)
        environment = {"PATH": f"{programs}:{os.environ['PATH']}", "SWARMNET_ALLOWED_REGISTRIES": ""}
        daemon.last_start.write_text(json.dumps([[f"swarmnet-{kind}", *options], environment]))
        daemon.start_as_before()
        daemon.wait_until_answering()

    def deploy(self, revision, command="swarmnet"):
        (file := self.folder / "stack.yml").write_text(json.dumps(stack(self.folder, revision)))
        argv = [command, "stack", "deploy", "--detach=false", "--resolve-image=never", "-c", str(file), "s"]
        done = self.lab.run("m1", argv)
        assert done.returncode == 0, done.stderr
        return done.stderr

    def tasks(self):
        """Return the running task of each service, with its host."""
        rows = (e for e in self.swarm.rows("stack ps s") if e["CurrentState"].startswith("Running"))
        return {e["Name"].removeprefix("s_").removesuffix(".1"): (e["Node"], e["ID"]) for e in rows}

    def expect(self, what, hosts):
        def is_placed():
            return {name: host for name, (host, _) in self.tasks().items()} == hosts

        eventually(is_placed, what)


def is_own(name):
    return name.partition("-")[2] in OWN


@pytest.mark.parametrize("release", ["0.6.0", "0.7.0"])
def test_nothing_that_a_release_ran_waits_or_is_refused(tmp_path_factory, release):
    old, new = install_release(release).parent, Path(sys.executable).parent
    folder, logs = map(tmp_path_factory.mktemp, ("storage", "logs"))
    names = list(stack(folder, 1)["services"])
    (folder / "cluster").mkdir()
    with running(managers=0, workers=0, hosts=["m1", *HOSTS], logs=logs) as lab, ExitStack() as cleanup:
        site = Site(lab, folder, cleanup)
        site.start("m1", old)
        site.swarm.ask("swarm init")
        site.swarm.ask("network create net")
        token = site.swarm.ask("swarm join-token -q worker").strip()
        for host in HOSTS:
            site.equip(host)
            site.start(host, old)
            join = ["swarmnet", "swarm", "join", "--token", token, f"{lab.host('m1').address}:2378"]
            lab.run(host, join).check_returncode()
        site.swarm.ask("node update --availability pause e2")
        site.define_external_volumes("e1")
        site.deploy(1, command=str(old / "swarmnet"))
        site.define_external_volumes("e2")  # only now, or 0.7.0 asks which of the two is current
        site.swarm.ask("node update --availability active e2")
        before = site.tasks()
        assert list(before.keys() ^ names) == []

        for host in "m1", *HOSTS:
            lab.stop(host, keep_sockets=host in HOSTS)
            site.start(host, new)
            eventually(lambda: run_cli_on(lab, "m1", "status").status == 0, f"{host} is upgraded")
        assert site.tasks() == before

        assert "will wait" not in site.deploy(2)
        updated = site.tasks()
        assert [name for name in names if updated[name] == before[name]] == []
        assert {updated[name][0] for name in filter(is_own, names)} == {"e1"}

        site.swarm.ask("node update --availability drain --wait e1")
        pinned = [name for name in names if is_own(name) and name.startswith("db")]
        hosts = {name: "e2" for name in names if name not in pinned}
        site.expect("all but the databases on their own disks have moved", hosts)
        site.swarm.ask("node update --availability active e1")
        site.expect("those databases return", hosts := hosts | dict.fromkeys(pinned, "e1"))
        left = [row["LeftBehindBy"] for row in site.swarm.rows("volume ls") if row["LeftBehindBy"]]
        assert sorted(left) == ["s_web-engine-volume.1", "s_web-volume.1"]

        lab.shutdown("e2")
        site.engines["e2"].stop()
        movable = [name for name in names if name.startswith("web") and not is_own(name)]
        eventually(
            lambda: all(site.tasks().get(name, "-")[0] == "e1" for name in movable), "shared data moves"
        )
        lab.boot("e2", wait=False)
        site.equip("e2")
        eventually(lambda: site.tasks().keys() == set(names), "all services run again")
        assert {site.tasks()[name][0] for name in filter(is_own, names) if name not in pinned} == {"e2"}
        eventually(lambda: run_cli_on(lab, "m1", "status").status == 0, "status passes")
        for name in (each for each in names if "shared" in each or each.endswith("external")):
            starts = (folder / "server" / name / "starts").read_text().split()
            assert starts[0].startswith(before[name][1])
            assert starts[-1].startswith(site.tasks()[name][1])
