"""The init process inside user-mode-linux: set up the machine, run the job and power off.

python -m swarmnet.cli.lab.uml_init FOLDER      (uml.py writes FOLDER)
"""

from __future__ import annotations

import fcntl
import json
import os
import struct
import subprocess
import sys
import termios
import tty
from collections.abc import Callable
from pathlib import Path
from threading import Thread
from typing import Final, TypedDict

from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.host.system import libc

MODULES: Final = (
    "xfrm_user", "esp4", "gcm", "seqiv", "vxlan", "bridge", "veth", "dummy", "nf_tables",
    "ip_tables", "iptable_filter", "iptable_nat", "xt_policy", "xt_tcpudp", "xt_nat", "xt_statistic",
    "sch_ingress", "sch_netem", "sch_tbf", "sch_prio", "cls_u32", "overlay",
)  # fmt: skip
_CHUNK_BYTES: Final = 65536
_LAST_OUTPUT_S: Final = 2.0
"""Time to wait for output from processes that the job left running."""
_OWN: Final = Path("/run/uml")
_BACKLOG: Final = (Path("/proc/sys/net/core/netdev_max_backlog"), "100000")
"""A larger receive backlog, because all hosts of a lab share the queue of a single CPU."""


class Job(TypedDict):
    argv: list[str]
    env: dict[str, str]
    cwd: str
    size: list[int]
    interactive: bool


def main(folder: Path) -> None:
    try:
        job: Job = json.loads((folder / "job.json").read_text())
        _mount_all()
        libc.mount("tmp", folder / "tmp", "tmpfs")
        _load_modules()
        _make_mount_point(STATE_DIR)
        _BACKLOG[0].write_text(_BACKLOG[1])
        status = _run(job)
    except Exception as error:  # init has no parent to report the error
        print(f"cannot set up user-mode-linux: {error!r}", file=sys.stderr)
    else:
        os.sync()  # sync first: the status file signals that everything is on disk
        _write_atomically(folder / "status", str(status))
    os.sync()
    libc.power_off()


def _write_atomically(path: Path, text: str) -> None:
    """Write a file atomically."""
    new = path.with_suffix(".new")
    with new.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    new.rename(path)


def _mount_all() -> None:
    libc.mount("proc", "/proc", "proc")
    libc.mount("sysfs", "/sys", "sysfs")
    libc.mount("cgroup", "/sys/fs/cgroup", "cgroup2")
    if not os.path.ismount("/dev"):
        libc.mount("dev", "/dev", "devtmpfs")
    for folder, kind in (("pts", "devpts"), ("shm", "tmpfs")):
        Path("/dev", folder).mkdir(exist_ok=True)
        libc.mount(kind, f"/dev/{folder}", kind, options="ptmxmode=0666" if kind == "devpts" else "")
    for name, number in (("stdin", 0), ("stdout", 1), ("stderr", 2)):
        os.symlink(f"/proc/self/fd/{number}", f"/dev/{name}")
    os.symlink("/proc/self/fd", "/dev/fd")
    libc.mount("run", "/run", "tmpfs")


def _load_modules() -> None:
    """Load the kernel's modules from Debian's UML directory, without writing to the host's /lib/modules."""
    release = os.uname().release
    modules = _OWN / "lib/modules"
    modules.mkdir(parents=True)
    (modules / release).symlink_to(f"/usr/lib/uml/modules/{release}")
    path = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    subprocess.run(["modprobe", "-d", _OWN, "-a", *MODULES], env=path, stderr=subprocess.STDOUT, check=True)
    _make_mount_point(Path("/lib/modules"))  # for the modules that the kernel loads on demand
    libc.mount(modules, "/lib/modules", flags=libc.MS_BIND)
    subprocess.run(["ip", "link", "set", "lo", "up"], env=path, check=True)


def _make_mount_point(path: Path) -> None:
    """Create a directory: in an overlay in memory, if the user who started the kernel cannot write there."""
    if not path.is_dir() and not os.access(path.parent, os.W_OK):
        upper, work = (_OWN / path.name / each for each in ("upper", "work"))
        upper.mkdir(parents=True)
        work.mkdir()
        layers = f"lowerdir={path.parent},upperdir={upper},workdir={work}"
        libc.mount("overlay", path.parent, "overlay", options=layers)
    path.mkdir(exist_ok=True)


def _run(job: Job) -> int:
    """Run the lab's command in its own session, so that Ctrl-C reaches only it. Return its exit status."""
    if job["interactive"]:
        pid = _start(job, lambda: _take_terminal(job))
        return _reap(pid)
    pipes = {name: os.pipe() for name in ("tty0", "tty1")}
    writers = [writer for _, writer in pipes.values()]
    pid = _start(job, lambda: _take_pipes(writers))
    for writer in writers:
        os.close(writer)
    copies = [Thread(target=_copy, args=(reader, name), daemon=True) for name, (reader, _) in pipes.items()]
    for copy in copies:
        copy.start()
    status = _reap(pid)
    for copy in copies:
        copy.join(_LAST_OUTPUT_S)
    return status


def _start(job: Job, take_streams: Callable[[], None]) -> int:
    pid = os.fork()
    if pid:
        return pid
    try:
        os.setsid()
        take_streams()
        os.chdir(job["cwd"])
        os.execvpe(job["argv"][0], job["argv"], job["env"])  # noqa: S606  no shell wanted
    except OSError as error:
        print(f"{job['argv'][0]}: {error}", file=sys.stderr)
    os._exit(127)


def _take_terminal(job: Job) -> None:
    """Make the console the job's controlling terminal, with the size of the outer terminal."""
    console = os.open("/dev/tty0", os.O_RDWR)
    fcntl.ioctl(console, termios.TIOCSCTTY, 1)
    fcntl.ioctl(console, termios.TIOCSWINSZ, struct.pack("4H", *job["size"], 0, 0))
    for target in (0, 1, 2):
        os.dup2(console, target)


def _take_pipes(writers: list[int]) -> None:
    """Make the pipes this process's stdout and stderr, and /dev/null its stdin, for a non-interactive run."""
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(writers[0], 1)
    os.dup2(writers[1], 2)


def _copy(reader: int, console: str) -> None:
    target = os.open(f"/dev/{console}", os.O_RDWR | os.O_NOCTTY)
    tty.setraw(target)
    while data := os.read(reader, _CHUNK_BYTES):
        while data:
            data = data[os.write(target, data) :]
    termios.tcdrain(target)


def _reap(pid: int) -> int:
    """Wait for `pid` and return its exit status, reaping other children as init must."""
    while True:
        ended, status = os.wait()
        if ended == pid:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


if __name__ == "__main__":
    main(Path(sys.argv[1]))
