"""Months of releases on a small disk, with a worker that is killed while it changes its image store."""

import json
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from fcntl import DN_CREATE, DN_DELETE, DN_MODIFY
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.registries import Storage, busybox, serving
from tests.support.waiting import eventually
from tests.unit.image_layouts import Layout, file, packed

from swarmnet.lab import Lab, running

pytestmark = pytest.mark.timeout(900)

REGISTRY = "127.0.0.1:5000"
STATE = "/var/lib/swarmnet/worker"
RELEASES = 50
LAYER_BYTES = 3 << 20
RELEASE_BYTES = 2 * LAYER_BYTES  # packed and unpacked
KILLS = {
    5: ("store/.blobs", DN_MODIFY),  # downloading a layer
    10: ("images", DN_CREATE),  # unpacking it
    15: ("tasks", DN_CREATE),  # starting the task
    20: ("store/*@*", DN_DELETE),  # collecting an image
    28: ("images/*", DN_DELETE),  # collecting a layer
    36: ("store/.blobs", DN_MODIFY),
    40: ("store/*@*", DN_DELETE),
}
"""From each of these releases on, the first such change in such a directory kills the worker."""
_TRAP = """
import fcntl, glob, os, select, signal, sys
from swarmnet.host.system import libc
pid, event = map(int, sys.argv[2:])
worker = libc.pidfd_open(pid)
for path in glob.glob(sys.argv[1] + "/"):
    folder = os.open(path, os.O_RDONLY)
    fcntl.fcntl(folder, fcntl.F_SETOWN, pid)
    fcntl.fcntl(folder, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(folder, fcntl.F_NOTIFY, event)
print("set", flush=True)
select.select([worker, sys.stdin], [], [])
"""
"""A program that has the kernel kill the worker at the very system call, which polling would miss."""


class Killer:
    """Kills the worker at a change in its state directory, and starts it again."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._trap: subprocess.Popen[bytes] | None = None
        self.kills = 0

    def arm(self, pattern: str, event: int) -> None:
        assert self._trap is None, "the previous change never happened"
        pid = (self._lab.folder / "pids/w1").read_text().strip()
        argv = [sys.executable, "-c", _TRAP, f"{STATE}/{pattern}", pid, str(event)]
        self._trap = self._lab.popen("w1", argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._trap.stdout is not None
        assert self._trap.stdout.readline() == b"set\n"

    def revive(self) -> None:
        if self._trap is not None and self._trap.poll() is not None:
            self.close()
            self.kills += 1
            self._lab.start("w1")

    def close(self) -> None:
        if self._trap is not None:
            self._trap.communicate()
            self._trap = None


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Swarm]:
    """A swarm whose only worker has a loaded image with the releases' base, and room for five releases."""
    with (
        running(managers=1, workers=1, logs=tmp_path / "logs") as lab,
        serving(tmp_path, REGISTRY, partial(lab.popen, "w1")),
        serving(tmp_path, REGISTRY, partial(lab.popen, "m1")),
    ):
        swarm, layout = Swarm(lab), Layout(tmp_path / "loaded")
        swarm.ask("swarm update --dispatcher-heartbeat 30s")
        layout.finish(layout.layer(busybox(), compressed=False))
        swarm.ask(f"image load --all {layout.path}")
        mounts = lab.run("w1", ["findmnt", "-nbo", "FSTYPE,USED,TARGET", "-T", STATE]).stdout
        kind, used, target = mounts.splitlines()[-1].split()
        assert kind == "tmpfs"
        size = int(used) + len(packed(busybox())) + 5 * RELEASE_BYTES
        assert lab.run("w1", ["mount", "-o", f"remount,size={size}", target]).returncode == 0
        yield swarm


def _push(storage: Storage, release: int) -> str:
    own = [file("version", str(release).encode()), file("code", secrets.token_bytes(LAYER_BYTES))]
    config = {
        "Cmd": ["busybox", "sleep", "9999"],
        "Healthcheck": {"Test": ["CMD-SHELL", "test -s /code"], "Interval": 10**8},
    }
    storage.tag(str(release), storage.image(packed(busybox()), packed(own), config=config))
    return f"{REGISTRY}/app:{release}"


def _await_release(swarm: Swarm, killer: Killer, release: int) -> None:
    def is_healthy() -> bool:
        killer.revive()
        rows = swarm.rows("service ps app")
        assert not [row["Error"] for row in rows if row["CurrentState"].startswith(("Failed", "Rejected"))]
        images = [row["Image"].partition("@")[0] for row in rows if row["CurrentState"].startswith("Running")]
        return images == [f"{REGISTRY}/app:{release}"]

    def is_complete() -> bool:
        (service,) = json.loads(swarm.ask("service inspect app"))
        return service["UpdateStatus"]["State"].endswith("completed")

    eventually(
        lambda: is_healthy() and is_complete(), f"release {release} is healthy and its update complete"
    )


def _stored(swarm: Swarm) -> dict[str, str]:
    """Return the stored images' IDs by short name."""
    rows = swarm.rows("image ls")
    return {row["Name"].partition("@")[0].removeprefix(f"{REGISTRY}/"): row["ID"] for row in rows}


def test_fifty_releases_fit_on_a_disk_for_five_despite_kills(small: Swarm, tmp_path: Path) -> None:
    storage = Storage(tmp_path, "app")
    with closing(Killer(small.lab)) as killer:
        options = "--stop-grace-period 0s --update-monitor 1ms --rollback-monitor 1ms"
        small.ask(f"service create -q --name app {options} {_push(storage, 1)}")
        for release in range(2, RELEASES + 1):
            if release in KILLS:
                killer.arm(*KILLS[release])
            small.ask(f"service update -d --image {_push(storage, release)} app")
            _await_release(small, killer, release)
        assert killer.kills == len(KILLS)
        assert small.ask("exec app.1 busybox cat /version") == "50"

        (tmp_path / "docker").rename(tmp_path / "withdrawn")  # the rollback cannot pull
        small.ask("image prune")
        stored = _stored(small)
        assert stored.keys() == {"loaded", "app:49", "app:50"}
        small.ask("service rollback -d app")
        _await_release(small, killer, 49)
        assert small.ask("exec app.1 busybox cat /version") == "49"

    small.ask(f"image rm {stored['loaded'].removeprefix('sha256:')[:12]}")
    small.ask("service rm app")
    eventually(lambda: run_cli_on(small.lab, "w1", "image prune") and not _stored(small), "all are pruned")
    left = small.lab.run("w1", ["find", f"{STATE}/store", f"{STATE}/images", "-type", "f", "-size", "+0"])
    assert (left.returncode, left.stdout) == (0, "")
