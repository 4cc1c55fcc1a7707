"""A Docker engine of a test's own, with an image to run: its data in a temporary directory, its network a
namespace, so that it never touches the host's."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.timeouts import TIMEOUT_S

from swarmnet.cli.lab.instance import Lab

IMAGE: Final = "tools:1"
"""busybox under the names of its tools."""
_TOOLS: Final = (
    "cat env false grep head hostname httpd id ip kill ls mount nc nslookup ping sh sleep touch tr true wget"
)
_START_S: Final = 60.0
_WITH_CGROUPS: Final = """
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
  mount -t cgroup2 cgroup /sys/fs/cgroup
  iptables -t nat -P OUTPUT ACCEPT || mount --bind /usr/sbin/xtables-legacy-multi /usr/sbin/xtables-nft-multi
else
  mount -t tmpfs cgroup /sys/fs/cgroup
  for name in $(cut -d: -f2 /proc/self/cgroup | grep .); do
    mkdir /sys/fs/cgroup/${name#*=}
    case $name in name=*) options=none,$name;; *) options=$name;; esac
    mount -t cgroup -o $options cgroup /sys/fs/cgroup/${name#*=}
  done
fi
exec "$@"
"""
"""A host of a lab has a /sys of its own, with a part of the control groups: an engine needs all of them."""


Start = Callable[..., subprocess.Popen[bytes]]


class Engine:
    """`popen` starts it in a host of its own."""

    def __init__(self, folder: Path, popen: Start = subprocess.Popen) -> None:
        self.url = f"unix://{folder}/docker.sock"
        self._folder = folder
        self.popen = popen
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Returns when it answers."""
        places = {"--data-root": "data", "--exec-root": "exec", "--pidfile": "pid"}
        options = [each for flag, name in places.items() for each in (flag, str(self._folder / name))]
        with (self._folder / "log").open("ab") as log:
            argv = ["dockerd", "-H", self.url, "--live-restore", *options]
            self._process = self.popen(argv, stdout=log, stderr=log)
        deadline = time.monotonic() + _START_S
        while self._command("version").returncode:
            said = (self._folder / "log").read_text()[-2000:]
            assert self._process.poll() is None, said
            assert time.monotonic() < deadline, said
            time.sleep(0.05)

    def stop(self) -> None:
        """Containers run on."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait()
            self._process = None

    def remove(self) -> None:
        """Stop it for good: it leaves mounts, which keep its folder from being removed."""
        self.stop()
        below = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
        for mount in sorted((m for m in below if m.startswith(f"{self._folder}/")), reverse=True):
            subprocess.run(["umount", mount], check=True)

    def docker(self, *arguments: str, given: bytes = b"") -> str:
        """What the command line prints; it has to succeed."""
        result = self._command(*arguments, given=given)
        assert result.returncode == 0, (result.stdout + result.stderr).decode()
        return result.stdout.decode().strip()

    def refusal(self, *arguments: str) -> str:
        """What it says when it does not succeed, as it has to."""
        result = self._command(*arguments)
        assert result.returncode, result.stdout.decode()
        return result.stderr.decode()

    def _command(self, *arguments: str, given: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            ["docker", "-H", self.url, *arguments],
            input=given,
            capture_output=True,
            check=False,
            timeout=TIMEOUT_S,
        )


@contextmanager
def running(folder: Path, popen: Start = subprocess.Popen) -> Iterator[Engine]:
    """An engine with the test image, and nothing of it left afterwards."""
    engine = Engine(folder, popen)
    try:
        engine.start()
        engine.docker("import", "-", IMAGE, given=tools())
        yield engine
        if containers := engine.docker("ps", "-aq").split():
            engine.docker("rm", "-f", *containers)
    finally:
        engine.remove()


@contextmanager
def network_of_its_own() -> Iterator[Start]:
    """Starts processes in a new network namespace."""
    name = f"engine-{os.getpid()}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    subprocess.run(["ip", "-n", name, "link", "set", "lo", "up"], check=True)
    enter = ["nsenter", f"--net=/run/netns/{name}"]
    try:
        yield lambda argv, **options: subprocess.Popen([*enter, *argv], **options)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


def host_of(lab: Lab, name: str) -> Start:
    """Starts processes in that host of a lab."""
    return lambda argv, **options: lab.popen(name, ["sh", "-c", _WITH_CGROUPS, "sh", *argv], **options)


def tools() -> bytes:
    """The files of the image: one static program."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.add("/bin/busybox", "bin/busybox")
        for name in _TOOLS.split():
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return packed.getvalue()
