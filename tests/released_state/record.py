"""Records a state directory and a backup of a released version in tests/released_state/RELEASE.tar.xz.

    .venv/bin/python -m tests.released_state.record RELEASE [COMMAND]

Needs root. COMMAND is that release's `swarmnet`; by default it is installed under out/upgrade. The archive
holds the private keys of a throwaway swarm. Record each release once, and never replace its archive.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from bench.previous_release import install_release
from tests.support.waiting import eventually

from swarmnet.cli.lab.instance import HOSTS
from swarmnet.lab import Lab

FOLDER: Final = Path(__file__).parent
PASSPHRASE: Final = "the passphrase of recorded backups"
SECRET: Final = "the data of a secret"
_TIMEOUT_S: Final = 30.0

_wait_until = partial(eventually, timeout_s=_TIMEOUT_S, every_s=0.2)


def has_stateful_services(release: str) -> bool:
    """Report whether the release's archive has the services `stopped` and `running`, with volumes on w1."""
    return tuple(map(int, release.split("."))) >= (0, 6)


def _record(release: str, command: str, work: Path) -> None:
    """Fill the lab's swarm and archive it. The first objects end up in a snapshot, the others in the log."""

    def run(words: str, stdin: str = "") -> str:
        argv = [command, *words.split()]
        return subprocess.run(argv, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout

    def create_stateful(name: str) -> None:
        run(f"service create --name {name} --stateful --mount source={name},target=/srv host sleep 600")

    lab, state_dir = Lab.load(), HOSTS / "m1/state/manager"
    run("network create --driver overlay --opt encrypted private")
    run("network create --driver overlay --opt encrypted=false --attachable open")
    run("secret create password -", SECRET)
    run("config create settings -", "the data of a config")
    run(f"swarm credentials {work}/alice")
    if has_stateful_services(release):
        create_stateful("stopped")
        run("service scale stopped=0")
        _wait_until(lambda: not run("service ps -q stopped"))
    run("network create --driver overlay --opt encrypted removed")
    run("network rm removed")  # erasing its keys causes a snapshot
    _wait_until(lambda: json.loads(run("raft status --format json"))["Snapshot"]["Index"])

    run(f"swarm credentials {work}/bob")
    if release != "0.1.0":  # which keeps no list of clients
        run(f"swarm credentials create --name reader --read-only {work}/reader")
        run(f"swarm credentials create --name mallory {work}/mallory")
        run("swarm credentials rm mallory")
    run("service create --detach --name db --replicas 0 --network private --secret password host sleep 600")
    config = "source=settings,target=/run/settings"
    run(f"service create --detach --name web --network open --config {config} host sleep 600")
    _wait_until(lambda: "1/1" in run("service ls"))
    if has_stateful_services(release):
        create_stateful("running")
    argv = [command, "run", "--network", "open", "--name", "guest", "host", "sh", "-c", "echo up; sleep 600"]
    attached = lab.popen("w1", argv, stdout=subprocess.PIPE)
    assert attached.stdout is not None
    assert attached.stdout.readline() == b"up\n"
    run(f"swarm backup {work}/backup --passphrase-file -", PASSPHRASE)

    lab.stop("m1")
    attached.kill()
    with tarfile.open(FOLDER / f"{release}.tar.xz", "w:xz") as archive:
        archive.add(state_dir, "state")
        archive.add(work / "backup", "backup")


def main(release: str, command: str = "") -> None:
    command = command or str(install_release(release))
    if "SWARMNET_LAB" in os.environ:
        with tempfile.TemporaryDirectory() as work:
            _record(release, command, Path(work))
        return
    lab = [command, "lab", "run", "--kernel", "host", "--managers", "1", "--workers", "1", "--"]
    subprocess.run([*lab, sys.executable, "-m", "tests.released_state.record", release, command], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
