"""The init process inside user-mode-linux or qemu: set up the machine and run the job.

python -m swarmnet.cli.lab.guest_init FOLDER      (guest.py writes FOLDER)
"""

import contextlib
import fcntl
import json
import os
import select
import signal
import struct
import subprocess
import sys
import termios
import time
import tty
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event, Thread
from typing import Final, Literal, TypedDict

from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.cli.lab.outside import GUEST_DEVICES
from swarmnet.host.system import kernel_setup, libc

CHANNELS: Final = {"stdout": "tty0", "stderr": "tty1", "ports": "tty3"}
"""The channels to the host, with their consoles in user-mode-linux. In qemu, they are the ports 1 to 3."""
_POLL_S: Final = 0.5
_CHUNK_BYTES: Final = 65536
_LAST_OUTPUT_S: Final = 2.0
"""Time to wait for output from processes that the job left running."""
_OWN: Final = Path("/run/guest")
_BACKLOG: Final = (Path("/proc/sys/net/core/netdev_max_backlog"), "100000")
"""A larger receive backlog, because all hosts of a lab share the queue of a single CPU."""


class Job(TypedDict):
    kernel: Literal["uml", "qemu"]
    releases: str
    """The directory that takes the place of /lib/modules."""
    modules: list[str]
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
        _load_modules(job)
        _name_channels(job)
        _make_mount_point(STATE_DIR)
        _BACKLOG[0].write_text(_BACKLOG[1])
        status, output_bytes = _run(job)
        (folder / "output-bytes").write_text(str(output_bytes))
    except Exception as error:  # init has no parent to report the error
        print(f"cannot set up the lab's kernel: {error!r}", file=sys.stderr)
    else:
        os.sync()  # sync first: the status file signals that everything is on disk
        _write_atomically(folder / "status", str(status))
        while job["kernel"] == "qemu":  # powering off would discard the output that the host has yet to read
            signal.pause()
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


def _name_channels(job: Job) -> None:
    GUEST_DEVICES.mkdir()
    for number, (name, console) in enumerate(CHANNELS.items(), 1):
        (device,) = Path("/dev").glob(console if job["kernel"] == "uml" else f"vport*p{number}")
        (GUEST_DEVICES / name).symlink_to(device)


def _load_modules(job: Job) -> None:
    """Load the kernel's modules, without writing to the host's /lib/modules."""
    release = os.uname().release
    modules = _OWN / "lib/modules"
    modules.mkdir(parents=True)
    (modules / release).mkdir()
    libc.mount(Path(job["releases"], release), modules / release, flags=libc.MS_BIND)
    path = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    # The host's modprobe.d is meant for the host's kernel, and workers would warn of its blocks.
    for settings in {Path("/", each, "modprobe.d").resolve() for each in kernel_setup.MODPROBE_PARENTS}:
        if settings.is_dir():
            libc.mount("empty", settings, "tmpfs")
    load = ["modprobe", "-C", os.devnull, "-d", str(_OWN), "-a", *job["modules"]]
    subprocess.run(load, env=path, stderr=subprocess.STDOUT, check=True)
    _make_mount_point(Path("/lib/modules"))  # for the modules that the kernel loads on demand
    libc.mount(modules, "/lib/modules", flags=libc.MS_BIND | libc.MS_REC)
    subprocess.run(["ip", "link", "set", "lo", "up"], env=path, check=True)


def _make_mount_point(path: Path) -> None:
    """Create a directory: in an overlay in memory, if the user who started the kernel cannot write there."""
    try:
        path.mkdir(exist_ok=True)
    except OSError:
        upper, work = (_OWN / path.name / each for each in ("upper", "work"))
        upper.mkdir(parents=True)
        work.mkdir()
        layers = f"lowerdir={path.parent},upperdir={upper},workdir={work}"
        libc.mount("overlay", path.parent, "overlay", options=layers)
        path.mkdir()


def _run(job: Job) -> tuple[int, int]:
    """Run the command in its own session, so that Ctrl-C reaches only it.

    Return its exit status, and the number of bytes of its output that were copied to the host.
    """
    channels = [os.open(GUEST_DEVICES / name, os.O_RDWR | os.O_NOCTTY) for name in ("stdout", "stderr")]
    if not job["interactive"]:
        streams = [os.pipe(), os.pipe()]
        pid = _start(job, lambda: _take_pipes([writer for _, writer in streams]))
    elif os.isatty(channels[0]):
        streams = []
        pid = _start(job, lambda: _take_terminal(job, channels[0]))
    else:  # qemu's ports are no terminals, and its consoles drop output when the host is slow
        streams = [os.openpty()]
        pid = _start(job, lambda: _take_terminal(job, streams[0][1]))
        Thread(target=copy_input, args=(channels[0], streams[0][0]), daemon=True).start()
    ended, copies = Event(), []
    with ThreadPoolExecutor() as threads:
        for (reader, writer), channel in zip(streams, channels, strict=False):
            os.close(writer)
            copies.append(threads.submit(_copy_output, reader, channel, ended))
        status = _reap(pid)
        ended.set()
    return status, sum(each.result() for each in copies)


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


def _take_terminal(job: Job, console: int) -> None:
    """Make the console the job's controlling terminal, with the size of the outer terminal."""
    fcntl.ioctl(console, termios.TIOCSCTTY, 1)
    fcntl.ioctl(console, termios.TIOCSWINSZ, struct.pack("4H", *job["size"], 0, 0))
    for target in (0, 1, 2):
        os.dup2(console, target)


def _take_pipes(writers: list[int]) -> None:
    """Make the pipes this process's stdout and stderr, and /dev/null its stdin, for a non-interactive run."""
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(writers[0], 1)
    os.dup2(writers[1], 2)


def _copy_output(reader: int, channel: int, ended: Event) -> int:
    """Copy all that the job wrote, however slowly the host reads, and return its size."""
    if is_console := os.isatty(channel):
        tty.setraw(channel)
    copied, limit, deadline = 0, 0, float("inf")
    while True:
        if ended.is_set() and not limit:  # a pipe or terminal buffers less than two chunks
            limit, deadline = copied + 2 * _CHUNK_BYTES, time.monotonic() + _LAST_OUTPUT_S
        ready = select.select([reader], (), (), _POLL_S)[0]
        if time.monotonic() > deadline and (not ready or copied > limit):
            break
        if ready:
            if not (data := read(reader)):
                break
            copied += write(channel, data)
    if is_console:
        termios.tcdrain(channel)
    return copied


def copy_input(source: int, target: int) -> None:
    while data := read(source):
        write(target, data)


def read(source: int) -> bytes:
    """Return the next chunk, or nothing at the end, which a terminal reports as an error."""
    try:
        return os.read(source, _CHUNK_BYTES)
    except OSError:
        return b""


def write(target: int, data: bytes) -> int:
    """Write all of `data` unless the reader is gone, and return the size written."""
    written = 0
    with contextlib.suppress(OSError):
        while written < len(data):
            try:
                written += os.write(target, data[written:])
            except BlockingIOError:
                select.select((), [target], ())
    return written


def _reap(pid: int) -> int:
    """Wait for `pid` and return its exit status, reaping other children as init must."""
    while True:
        ended, status = os.wait()
        if ended == pid:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


if __name__ == "__main__":
    main(Path(sys.argv[1]))
