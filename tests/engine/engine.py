"""A private Docker engine with a test image, isolated in a temporary directory and a network namespace."""

import io
import os
import signal
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from tests.support.timeouts import TIMEOUT_S

from swarmnet.lab import Lab

IMAGE: Final = "tools:1"
"""An image that contains only busybox and links to its applets."""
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
"""A script that mounts every cgroup controller. Docker needs all, and a lab host's /sys has only some."""


Start = Callable[..., subprocess.Popen[bytes]]


class Engine:
    """A dockerd process. `popen` determines the host or network namespace in which it runs."""

    def __init__(self, folder: Path, popen: Start = subprocess.Popen, *, live_restore: bool = True) -> None:
        self.live_restore = live_restore
        self.url = f"unix://{folder}/docker.sock"
        self._folder = folder
        self.popen = popen
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, timeout_s: float = _START_S) -> None:
        """Start dockerd and wait until it responds."""
        self.launch()
        deadline = time.monotonic() + timeout_s
        while not self.answers():
            log_tail = (self._folder / "log").read_text()[-2000:]
            assert self._process.poll() is None, log_tail
            assert time.monotonic() < deadline, log_tail
            time.sleep(0.05)

    def answers(self) -> bool:
        try:
            return not self._command("version").returncode
        except subprocess.TimeoutExpired:
            return False

    def launch(self) -> None:
        paths = {"--data-root": "data", "--exec-root": "exec", "--pidfile": "pid"}
        options = [each for flag, name in paths.items() for each in (flag, str(self._folder / name))]
        with (self._folder / "log").open("ab") as log:
            argv = ["dockerd", "-H", self.url, *["--live-restore"] * self.live_restore, *options]
            self._process = self.popen(argv, stdout=log, stderr=log)

    def kill(self) -> None:
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Stop dockerd. With live restore, its containers keep running."""
        self._end(signal.SIGTERM)

    def _end(self, number: signal.Signals) -> None:
        if (process := self._process) is None:
            return
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended, as in a power cut
            if process.poll() is None:
                os.kill(_dockerd_pid(process.pid), number)
        process.wait()
        self._process = None

    def remove(self) -> None:
        """Stop dockerd and unmount its leftover mounts, so that its directory can be removed."""
        self.stop()
        mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
        for mount in sorted((m for m in mounts if m.startswith(f"{self._folder}/")), reverse=True):
            subprocess.run(["umount", mount], check=True)

    def docker(self, *arguments: str, given: bytes = b"") -> str:
        """Run a docker command, assert that it succeeds, and return its output."""
        result = self._command(*arguments, given=given)
        assert result.returncode == 0, (result.stdout + result.stderr).decode()
        return result.stdout.decode().strip()

    def refusal(self, *arguments: str) -> str:
        """Run a docker command, assert that it fails, and return its standard error."""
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


def _dockerd_pid(pid: int) -> int:
    """Return the process to signal. From outside a lab, that is the child of nsenter, which relays none."""
    is_nsenter = Path(f"/proc/{pid}/comm").read_text() == "nsenter\n"
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split() if is_nsenter else []
    return int(children[0]) if children else pid


@contextmanager
def running(folder: Path, popen: Start = subprocess.Popen, *, live_restore: bool = True) -> Iterator[Engine]:
    """Yield a running engine that has the test image. Remove its containers and mounts on exit."""
    engine = Engine(folder, popen, live_restore=live_restore)
    try:
        engine.start()
        engine.docker("import", "-", IMAGE, given=tools())
        yield engine
        if containers := engine.docker("ps", "-aq").split():
            engine.docker("rm", "-f", *containers)
    finally:
        engine.remove()


@contextmanager
def private_network() -> Iterator[Start]:
    """Yield a function that starts processes in a new network namespace."""
    name = f"engine-{os.getpid()}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    subprocess.run(["ip", "-n", name, "link", "set", "lo", "up"], check=True)
    enter = ["nsenter", f"--net=/run/netns/{name}"]
    try:
        yield lambda argv, **options: subprocess.Popen([*enter, *argv], **options)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


def host_of(lab: Lab, name: str) -> Start:
    """Return a function that starts processes on the lab host `name`."""
    return lambda argv, **options: lab.popen(name, ["sh", "-c", _WITH_CGROUPS, "sh", *argv], **options)


def tools() -> bytes:
    """Return the test image's file system as a tar archive."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.add("/bin/busybox", "bin/busybox")
        for name in _TOOLS.split():
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return packed.getvalue()
