"""The host's side of a job under another kernel, shared by user-mode-linux and qemu.

Files carry the command, its environment and directory in, and its exit status out. guest_init.py runs it.
"""

import contextlib
import json
import os
import shlex
import shutil
import socket
import subprocess
import termios
import tty
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from threading import Thread
from typing import Final, Literal

from swarmnet.cli.lab.guest_init import Job, copy_input
from swarmnet.host.runtime.interpreter import PYTHON

KERNEL_VARIABLE: Final = "SWARMNET_LAB_KERNEL"
MEMORY_BYTES: Final = 3 << 30
_WATCHDOG: Final = 'read -r group && { read -r _; kill -s KILL -- "-$group"; }'
"""A script that reads a process group's ID, and kills the group when its input ends."""


@contextlib.contextmanager
def watchdog() -> Generator[Callable[[], object]]:
    """Yield a function by which a child has its process group killed when this block or process ends.

    In user-mode-linux, each guest process is a host process in that group, and would survive the kernel.
    """
    with subprocess.Popen(
        ["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
    ) as shell:
        assert shell.stdin is not None
        pipe = shell.stdin.fileno()
        yield lambda: os.write(pipe, b"%d\n" % os.getpid())


def is_interactive() -> bool:
    """Report whether the job gets the terminal. A background process that took it would be stopped."""
    with contextlib.suppress(OSError):  # not a controlling terminal
        if os.tcgetpgrp(0) != os.getpgrp():
            return False
    return os.isatty(0) and os.isatty(1)


@contextlib.contextmanager
def keyboard(channel: socket.socket) -> Generator[None]:
    """Pass every key to the guest's terminal, if the run is interactive."""
    if not is_interactive():
        yield
        return
    before = termios.tcgetattr(0)
    tty.setraw(0, termios.TCSANOW)
    Thread(target=copy_input, args=(0, channel.fileno()), daemon=True).start()
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, before)


def write_job(
    folder: Path, argv: Sequence[str], kernel: Literal["uml", "qemu"], releases: Path, modules: Sequence[str]
) -> None:
    size = shutil.get_terminal_size()
    (folder / "tmp").mkdir()
    guest_env = {"COLUMNS": str(size.columns), "LINES": str(size.lines), "TMPDIR": str(folder / "tmp")}
    guest_env[KERNEL_VARIABLE] = "auto"  # a lab in the guest must not boot yet another kernel
    job: Job = {
        "kernel": kernel,
        "releases": str(releases),
        "modules": list(modules),
        "argv": list(argv),
        "env": os.environ | guest_env,
        "cwd": str(Path.cwd()),
        "size": [size.lines, size.columns],
        "interactive": is_interactive(),
    }
    (folder / "job.json").write_text(json.dumps(job))
    init = shlex.join([*PYTHON, "-m", "swarmnet.cli.lab.guest_init", str(folder)])
    (folder / "init").write_text(f"exec {init}\n")


def status(folder: Path) -> int | None:
    """Return the job's exit status, or None if it has not finished."""
    return int((folder / "status").read_text()) if (folder / "status").exists() else None


def console(folder: Path) -> str:
    return (folder / "console").read_text(errors="replace").strip()
