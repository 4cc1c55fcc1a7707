"""Runs a command in Debian's user-mode-linux kernel, on the same files and with the same terminal.

Boots in about three seconds, needs no KVM, and works inside a virtual machine. The command, its environment
and its folder go in by a file; its exit status comes back by one; standard output and standard error stay
apart, on two consoles. Standard input is the terminal, or else empty: a console hands on no end of file.
Browsers on this machine have one more (port_forwarding.py).
Everything runs in a process namespace of its own: when this process dies, the kernel takes all of it along.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from threading import Thread
from typing import Final

from swarmnet.cli.lab import linux, port_forwarding, scratch, uml_registers
from swarmnet.cli.lab.kernel import UML
from swarmnet.core.errors import Internal

MEMORY: Final = "3G"
_LOOK_S: Final = 0.5
_SWITCH_OFF_S: Final = 5.0
_NICENESS: Final = -20


def run(argv: Sequence[str], *, env: Mapping[str, str] | None = None, memory: str = MEMORY) -> int:
    """The exit status of `argv`, in a freshly booted kernel; 128 + the signal's number if one killed it."""
    with scratch.folder("swarmnet-uml-") as folder, uml_registers.preloaded(folder) as libraries:
        _describe(folder, argv, env or os.environ)
        status = folder / "status"
        ours, theirs = socket.socketpair()
        with (folder / "console").open("w") as console, ours, theirs:
            Thread(target=port_forwarding.Machine(ours).run, daemon=True).start()
            passed = (console.fileno(), theirs.fileno())
            ended = _boot(_command(folder, memory, *passed), passed, lambda: _is_over(folder), libraries)
        if not status.exists():
            last_words = (folder / "console").read_text(errors="replace").strip()
            raise Internal(
                f"user-mode-linux ended with status {ended} before the command did: {last_words}",
                hint="it needs free memory in /dev/shm, and linux.uml of Debian 12 or 13",
            )
        return int(status.read_text())


def _is_over(folder: Path) -> bool:
    """A kernel that has panicked aborts itself for ever: the first process of a namespace ignores that."""
    return (folder / "status").exists() or b"Kernel panic" in (folder / "console").read_bytes()


def _boot(
    command: Sequence[str], passed: Sequence[int], is_over: Callable[[], bool], libraries: Sequence[int] = ()
) -> int:
    """Runs the kernel until it ends by itself, or until its work is over and it has had time to switch off.

    It may loop for ever while it switches off (seen once in some hundred runs); all is on disk by then.
    """
    with subprocess.Popen(
        command,
        env=_boot_environment(libraries),
        pass_fds=(*passed, *libraries),
        preexec_fn=_before_boot,  # noqa: PLW1509  prctl, sched_setaffinity
    ) as boot:
        try:
            while not is_over():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    return boot.wait(_LOOK_S)
                _prefer(boot.pid)
            with contextlib.suppress(subprocess.TimeoutExpired):
                return boot.wait(_SWITCH_OFF_S)
        finally:
            boot.kill()
        return boot.wait()


def _before_boot() -> None:
    """Gives the kernel one CPU, with hardly anybody else there. User-mode-linux traces its processes: each
    system call is a hand-over between two processes of the host. Between two CPUs that costs two to three
    times as much; beside others that run in between, all took five times as long."""
    linux.die_with_parent()
    allowed = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {allowed[os.getpid() % len(allowed)]})
    with contextlib.suppress(PermissionError):  # a container may not; then it takes longer
        os.nice(_NICENESS)


def _prefer(parent: int) -> None:
    """Where all sessions have equal shares of a CPU (autogroups, sched(7)), a process's niceness counts only
    within its session. User-mode-linux makes one for itself when it starts."""
    with contextlib.suppress(OSError):  # not allowed, no such groups, or it ends just now
        for child in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
            if os.getsid(int(child)) == int(child):
                Path(f"/proc/{child}/autogroup").write_text(str(_NICENESS))


def _boot_environment(libraries: Sequence[int]) -> dict[str, str]:
    """The environment without a temporary folder: the kernel then keeps its memory in /dev/shm."""
    env = {name: value for name, value in os.environ.items() if name not in {"TMPDIR", "TMP", "TEMP"}}
    if libraries:  # by descriptor: the kernel may have a root of its own, and the folder's name a space
        env["LD_PRELOAD"] = " ".join(f"/proc/self/fd/{each}" for each in libraries)
    return env


def _describe(folder: Path, argv: Sequence[str], env: Mapping[str, str]) -> None:
    size = shutil.get_terminal_size()
    (folder / "tmp").mkdir()
    of_guest = {"COLUMNS": str(size.columns), "LINES": str(size.lines), "TMPDIR": str(folder / "tmp")}
    job = {
        "argv": list(argv),
        "env": dict(env) | of_guest,
        "cwd": str(Path.cwd()),
        "size": [size.lines, size.columns],
        "interactive": os.isatty(0) and os.isatty(1),
    }
    (folder / "job.json").write_text(json.dumps(job))
    init = folder / "init"
    init.write_text(
        f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m swarmnet.cli.lab.uml_init "{folder}"\n'
    )
    init.chmod(0o700)


def _command(folder: Path, memory: str, console: int, browsers: int) -> list[str]:
    return [
        "unshare", "--fork", "--pid", "--kill-child",
        UML, f"mem={memory}", "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "rw",
        f"init={folder}/init", "con=null", "con0=fd:0,fd:1", "con1=null,fd:2", f"con2=null,fd:{console}",
        f"con{port_forwarding.CONSOLE}=fd:{browsers}", "console=tty2", "quiet", "loglevel=1",
    ]  # fmt: skip
