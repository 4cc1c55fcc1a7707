"""Runs a command under Debian's user-mode-linux kernel, with the same file system and terminal.

The kernel boots in about three seconds, needs no KVM, and works inside a virtual machine. Files carry the
command, its environment and directory in, and its exit status out. stdout and stderr use separate consoles,
and port_forwarding.py a third. stdin is the terminal or /dev/null, because a console cannot signal EOF.
Everything runs in its own PID namespace, so it dies with this process.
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
_POLL_INTERVAL_S: Final = 0.5
_SWITCH_OFF_S: Final = 5.0
_NICENESS: Final = -20


def run(argv: Sequence[str], *, env: Mapping[str, str] | None = None, memory: str = MEMORY) -> int:
    """Run `argv` under a new kernel and return its exit status, or 128 + the signal that killed it."""
    with scratch.folder("swarmnet-uml-") as folder, uml_registers.preloaded(folder) as libraries:
        _write_job(folder, argv, env or os.environ)
        status = folder / "status"
        ours, theirs = socket.socketpair()
        with (folder / "console").open("w") as console, ours, theirs:
            Thread(target=port_forwarding.Machine(ours).run, daemon=True).start()
            passed = (console.fileno(), theirs.fileno())
            ended = _boot(_command(folder, memory, *passed), passed, lambda: _is_over(folder), libraries)
        if not status.exists():
            console_log = (folder / "console").read_text(errors="replace").strip()
            raise Internal(
                f"user-mode-linux exited with status {ended} before the command finished: {console_log}",
                hint="It needs free memory in /dev/shm, and the linux.uml of Debian 12 or 13.",
            )
        return int(status.read_text())


def _is_over(folder: Path) -> bool:
    """Report whether the command has finished or the kernel has panicked.

    A panicked kernel never exits, because the init process of a PID namespace ignores its own SIGABRT.
    """
    return (folder / "status").exists() or b"Kernel panic" in (folder / "console").read_bytes()


def _boot(
    command: Sequence[str], passed: Sequence[int], is_over: Callable[[], bool], libraries: Sequence[int] = ()
) -> int:
    """Run the kernel until it exits, or kill it if it does not power off soon after `is_over`.

    Powering off can hang (about once in a few hundred runs). All data is on disk by then.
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
                    return boot.wait(_POLL_INTERVAL_S)
                _boost_autogroup(boot.pid)
            with contextlib.suppress(subprocess.TimeoutExpired):
                return boot.wait(_SWITCH_OFF_S)
        finally:
            boot.kill()
        return boot.wait()


def _before_boot() -> None:
    """Pin the kernel to one CPU and raise its priority.

    user-mode-linux uses ptrace, so each system call switches between two host processes. That costs two to
    three times as much across CPUs, and five times as much if other processes run in between.
    """
    linux.die_with_parent()
    allowed = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {allowed[os.getpid() % len(allowed)]})
    with contextlib.suppress(PermissionError):  # not allowed in some containers; only slower
        os.nice(_NICENESS)


def _boost_autogroup(parent: int) -> None:
    """Raise the priority of the kernel's autogroup (sched(7)).

    Niceness only counts within an autogroup, and user-mode-linux starts its own session.
    """
    with contextlib.suppress(OSError):  # not permitted, no autogroups, or the process just exited
        for child in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
            if os.getsid(int(child)) == int(child):
                Path(f"/proc/{child}/autogroup").write_text(str(_NICENESS))


def _boot_environment(libraries: Sequence[int]) -> dict[str, str]:
    """Return the kernel's environment, without TMPDIR, so that it keeps its memory in /dev/shm."""
    env = {name: value for name, value in os.environ.items() if name not in {"TMPDIR", "TMP", "TEMP"}}
    if libraries:  # by descriptor: the kernel may have another root, and the path may contain spaces
        env["LD_PRELOAD"] = " ".join(f"/proc/self/fd/{each}" for each in libraries)
    return env


def _write_job(folder: Path, argv: Sequence[str], env: Mapping[str, str]) -> None:
    size = shutil.get_terminal_size()
    (folder / "tmp").mkdir()
    guest_env = {"COLUMNS": str(size.columns), "LINES": str(size.lines), "TMPDIR": str(folder / "tmp")}
    job = {
        "argv": list(argv),
        "env": dict(env) | guest_env,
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
