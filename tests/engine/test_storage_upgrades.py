"""A stack with each kind of storage meets the same events on the previous release, and after its upgrade."""

import json
import socket
from contextlib import contextmanager
from itertools import groupby
from operator import itemgetter

import pytest
from bench.previous_release import PREVIOUS, install_release
from tests.engine.engine import IMAGE
from tests.engine.storage_site import THIS_RELEASE, WORKERS, running_site
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1800)

PROGRAM = "trap 'exit 0' TERM; echo $$SWARMNET_TASK_ID >> /srv/starts; sleep 9999 & wait"
IN_ENGINE = {"engine-volume", "external", "plugin", "external-plugin"}
OWN_VOLUMES = {"volume", "engine-volume", "bound"}
SHARED = {"shared-bind", "shared-bound", "external", "plugin", "external-plugin"}
KINDS = OWN_VOLUMES | SHARED | {"bind", "file-system"}


def plain(kinds):
    return {f"plain-{kind}" for kind in kinds}


def stateful(kinds):
    return {f"stateful-{kind}" for kind in kinds}


STAYED = {
    "update": plain(OWN_VOLUMES) | stateful(OWN_VOLUMES) | {"replicas", "opted-out"},
    "drain": stateful(OWN_VOLUMES),
    "reboot": plain(OWN_VOLUMES) | stateful(KINDS) | {"opted-out"},
    "stopped worker": stateful(KINDS),
}
"""The services that stay on their node through each event on the previous release. All others move."""
STAY = {
    "update": STAYED["update"] | {"plain-bind", "stateful-bind"},
    "drain": STAYED["drain"] | plain(OWN_VOLUMES) | {"plain-bind", "stateful-bind"},
    "reboot": (STAYED["reboot"] | {"plain-bind"}) - {"opted-out"},
    "stopped worker": STAYED["stopped worker"] | plain(OWN_VOLUMES | SHARED) | {"plain-bind"},
}
"""The same after the upgrade."""
ANNOUNCED = plain(OWN_VOLUMES | SHARED) | {"plain-bind", "opted-out"}
"""The previous release has not stored the label that opts out, so that takes effect with the next deploy."""


def bound(device):
    return {"driver_opts": {"type": "none", "o": "bind", "device": str(device)}}


def describe_stack(site, folder, revision):
    """Return a plain and a stateful service for each of KINDS, and those that keep no data on their node."""
    services, volumes = {}, {"replicas": {}, "global": {}, "opted-out": {}}

    def add(name, mount, image="host", **deploy):
        services[name] = {
            "image": image,
            "command": ["sh", "-c", PROGRAM],
            "environment": {"REVISION": revision},
            "volumes": [mount],
            "networks": ["apps"],
            "deploy": deploy,
        }

    for role, labels in ("plain", {}), ("stateful", {"swarmnet.stateful": "true"}):
        for kind in sorted(KINDS):
            name = f"{role}-{kind}"
            directory = (site.shared if kind in SHARED else site.disk) / name
            if not kind.endswith("bind"):
                volumes[name] = {
                    "bound": bound(directory),
                    "shared-bound": bound(directory),
                    "file-system": {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
                    "plugin": {"driver": "cluster"},
                    "external": {"external": True},
                    "external-plugin": {"external": True},
                }.get(kind, {})
            source = name if name in volumes else directory
            add(name, f"{source}:/srv", IMAGE if kind in IN_ENGINE else "host", labels=labels)
    add("anonymous", "/srv")
    add("file", f"{folder}/settings/app.conf:/etc/issue")
    add("socket", f"{folder}/socket:/run/app.sock")
    add("read-only", f"{folder}/settings:/srv:ro")
    add("replicas", "replicas:/srv", replicas=2)
    add("global", "global:/srv", mode="global")
    add("opted-out", "opted-out:/srv", labels={"swarmnet.stateful": "false"})
    return {"services": services, "volumes": volumes, "networks": {"apps": {"external": True}}}


class Stack:
    """The stack `s`. Each event begins with its replicas on w1, which is the busier worker."""

    def __init__(self, site, folder, programs):
        self._site, self._swarm, self._folder, self._programs = site, site.swarm, folder, programs
        for name in plain(KINDS) | stateful(KINDS):
            site.make_directory(name)
        (folder / "settings").mkdir()
        (folder / "settings/app.conf").write_text("a setting\n")
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(str(folder / "socket"))
        self._swarm.ask("node update --availability pause w2")
        self._swarm.ask(
            "service create --name ballast --replicas 10 -d --constraint node.hostname==w1 host sleep 1d"
        )
        self._define_external_volumes("w1")
        self._deploy(1)
        self._define_external_volumes("w2")
        self._swarm.ask("node update --availability active w2")
        self._await_all()

    def upgrade(self):
        """Upgrade node by node, and check that no task has moved or restarted."""
        before, self._programs = self._tasks(), THIS_RELEASE
        for host in "m1", *WORKERS:
            assert self.announcements() == []
            self._site.lab.stop(host, keep_sockets=host in WORKERS)
            self._site.start(host)
            self._await_all()
        eventually(self.announcements, "the cluster version rises")
        self._await_all()
        assert self._tasks() == before
        for name in plain(SHARED - {"plugin", "external-plugin"}):
            assert len((self._site.server / name / "starts").read_text().split()) == 1

    @contextmanager
    def updated(self):
        before = self._tasks()
        assert "will wait" not in self._deploy(2)
        self._await_all()
        assert self._tasks().keys().isdisjoint(before)
        yield

    @contextmanager
    def drained(self):
        self._swarm.ask("node update --availability drain --wait w1")
        yield
        self._swarm.ask("node update --availability active w1")

    @contextmanager
    def shut_down(self):
        self._site.lab.shutdown("w1")
        yield
        self._site.boot("w1")

    @contextmanager
    def worker_stopped(self):
        self._site.lab.stop("w1")
        yield
        self._site.start("w1", self._programs)

    def check(self, event, staying, *, free_afterwards=frozenset()):
        """Check that all services but `staying` move during an event. Then bring them back."""
        moving = self._replicated - staying
        with event:
            eventually(lambda: moving <= self._services_on("w2"), f"these have moved: {sorted(moving)}")
            assert self._services_on("w2") == moving
        self._await_all()
        assert self._services_on("w2") - free_afterwards == moving
        self._swarm.ask("node update --availability drain --wait w2")
        eventually(lambda: self._services_on("w1") == self._replicated, "all are back on w1")
        self._swarm.ask("node update --availability active w2")
        self._await_all()

    def _services_on(self, host):
        return {name for name, node in self._tasks().values() if node == host} - {"global"}

    def announcements(self):
        """Return the services of each event `stateful-by-default`. The CLI prints a line for each service."""
        command = "events --since 1h --until 0s --filter event=stateful-by-default --format json"
        events = map(json.loads, self._swarm.ask(command).splitlines())
        return [
            {each["Actor"]["Attributes"]["name"].removeprefix("s_") for each in lines}
            for _, lines in groupby(events, itemgetter("timeNano"))
        ]

    def _tasks(self):
        """Return the service and the host of each running task, by its ID."""
        rows = (e for e in self._swarm.rows("stack ps s") if e["CurrentState"].startswith("Running"))
        return {e["ID"]: (e["Name"].removeprefix("s_").partition(".")[0], e["Node"]) for e in rows}

    def _await_all(self):
        wanted = sorted([*self._replicated, "replicas", "global", "global"])
        eventually(lambda: sorted(name for name, _ in self._tasks().values()) == wanted, "all tasks run")
        self._run("status", "--wait")

    def _define_external_volumes(self, host):
        docker = self._site.engines[host].docker
        for role in "plain", "stateful":
            device = f"--opt=device={self._site.shared}/{role}-external"
            docker("volume", "create", "--opt=type=none", "--opt=o=bind", device, f"{role}-external")
            docker("volume", "create", "--driver=cluster", f"{role}-external-plugin")

    def _deploy(self, revision):
        stack = describe_stack(self._site, self._folder, revision)
        self._replicated = stack["services"].keys() - {"global"}
        (file := self._folder / "stack.yml").write_text(json.dumps(stack))
        return self._run("stack", "deploy", "--detach=false", "--resolve-image=never", "-c", str(file), "s")

    def _run(self, *arguments):
        """Run the CLI of the swarm's release, and return its warnings."""
        done = self._site.lab.run("m1", [str(self._programs / "swarmnet"), *arguments], timeout_s=300)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stderr


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["previous", "upgraded"])
def test_upgrade_changes_only_where_single_writers_go(tmp_path_factory, is_upgraded):
    previous, folder = install_release(PREVIOUS).parent, tmp_path_factory.mktemp("storage")
    with running_site(folder, with_engines=True, programs=previous) as site:
        stack = Stack(site, folder, previous)
        if is_upgraded:
            stack.upgrade()
        staying = STAY if is_upgraded else STAYED
        stack.check(stack.updated(), staying["update"])
        stack.check(stack.drained(), staying["drain"])
        # Those that a drain moves wait only until their node has confirmed that the old task is gone.
        stack.check(stack.shut_down(), staying["reboot"], free_afterwards=stateful(KINDS) - staying["drain"])
        stack.check(stack.worker_stopped(), staying["stopped worker"])
        assert stack.announcements() == [ANNOUNCED] * is_upgraded
