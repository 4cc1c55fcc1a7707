"""Runs a command under Debian's user-mode-linux kernel, with the same file system and terminal.

The kernel boots in about three seconds, needs no KVM, and works inside a virtual machine. stdout and stderr
use separate consoles, and port_forwarding.py a third.
stdin is the terminal or /dev/null, because a console cannot signal EOF.
The kernel needs no privileges, and dies with this process.
"""

import contextlib
import os
import resource
import shutil
import socket
import subprocess
import sys
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from threading import Thread
from typing import Final

from swarmnet.cli.doctor import programs
from swarmnet.cli.lab import guest, guest_init, port_forwarding, scratch, stock_kernel, uml_registers
from swarmnet.core.errors import Internal, NotSupportedHere

UML: Final = "linux.uml"
_POLL_INTERVAL_S: Final = 0.5
_SWITCH_OFF_S: Final = 5.0
_NICENESS: Final = -20
_RELEASES: Final = Path("/usr/lib/uml/modules")
MODULES: Final = (
    "xfrm_user", "esp4", "gcm", "seqiv", "vxlan", "bridge", "veth", "dummy", "nf_tables",
    "ip_tables", "iptable_filter", "iptable_nat", "xt_policy", "xt_tcpudp", "xt_nat", "xt_statistic",
    "sch_ingress", "sch_netem", "sch_tbf", "sch_prio", "cls_u32", "overlay",
)  # fmt: skip


def missing() -> list[str]:
    """Return the programs that must still be installed."""
    return programs.missing([UML, "modprobe", "iptables", *["cc"] * uml_registers.is_needed()])


def obstacle() -> str:
    """Return why the installed user-mode-linux cannot run a lab, or "" if it can."""
    releases = list(_RELEASES.glob("*")) or [_RELEASES]
    if lacking := min((stock_kernel.missing_modules(each, MODULES) for each in releases), key=len):
        return f"this user-mode-linux lacks the modules {', '.join(lacking)}"
    return "" if _may_trace() else "user-mode-linux needs ptrace(2), which this process may not use"


def _may_trace() -> bool:
    """Report whether PTRACE_TRACEME works. Yama, seccomp or a debugger can forbid it."""
    probe = "import ctypes, os; os._exit(ctypes.CDLL(None).ptrace(0, 0, None, None) != 0)"
    return subprocess.call([sys.executable, "-I", "-S", "-c", probe]) == 0


def run(argv: Sequence[str], memory_bytes: int = guest.MEMORY_BYTES) -> int:
    """Run `argv` under a new kernel and return its exit status, or 128 + the signal that killed it."""
    with contextlib.ExitStack() as stack:

        def held(descriptor: int) -> int:
            stack.callback(os.close, descriptor)
            return descriptor

        folder = stack.enter_context(scratch.folder("swarmnet-uml-"))
        guest.write_job(folder, argv, "uml", _RELEASES, MODULES)
        libraries = stack.enter_context(uml_registers.preloaded(folder))
        ours, theirs = (stack.enter_context(each) for each in socket.socketpair())
        Thread(target=port_forwarding.Machine(ours).run, daemon=True).start()
        place = memory_directory([Path("/dev/shm"), folder, Path.cwd()], memory_bytes)  # noqa: S108
        memory = held(os.open(place, os.O_RDONLY))
        files = held(os.open(folder, os.O_RDONLY))
        env = os.environ | {"TMPDIR": _path(memory), "LD_PRELOAD": " ".join(map(_path, libraries))}
        with _consoles() as consoles:
            passed = (files, *consoles, theirs.fileno())
            ended = _boot(_command(folder, memory_bytes, passed), env, (*passed, memory, *libraries), folder)
        if (status := guest.status(folder)) is None:
            raise _failure(ended, guest.console(folder))
        return status


@contextlib.contextmanager
def _consoles() -> Generator[tuple[int, int]]:
    """Yield the descriptors of two consoles that lead to stdout and stderr, and copy all their output.

    The kernel makes its consoles non-blocking. With our own streams, that would affect the caller too.
    """
    (out, their_out), (err, their_err) = socket.socketpair(), socket.socketpair()
    with out, their_out, err, their_err, guest.keyboard(out):
        copies = [
            Thread(target=guest_init.copy_input, args=(source.fileno(), target), daemon=True)
            for source, target in ((out, 1), (err, 2))
        ]
        for each in copies:
            each.start()
        try:
            yield their_out.fileno(), their_err.fileno()
        finally:
            their_out.shutdown(socket.SHUT_WR)
            their_err.shutdown(socket.SHUT_WR)
        for each in copies:
            each.join()


def _path(descriptor: int) -> str:
    """Return a path for an open file that is short, has no spaces, and is valid under another root."""
    return f"/proc/self/fd/{descriptor}"


def memory_directory(candidates: Sequence[Path], memory_bytes: int) -> Path:
    """Return the first directory that can hold the kernel's memory. A container's /dev/shm cannot."""
    reasons = []
    for path in candidates:
        if not os.access(path, os.W_OK):
            reasons.append(f"{path} is not writable")
        elif os.statvfs(path).f_flag & os.ST_NOEXEC:
            reasons.append(f"{path} is mounted noexec")
        elif (free := shutil.disk_usage(path).free) < memory_bytes:
            reasons.append(f"{path} has only {free >> 20} MiB free")
        else:
            return path
    raise NotSupportedHere(
        f"user-mode-linux has no place for its memory: {'; '.join(reasons)}",
        hint=f"Use --kernel qemu, or set TMPDIR to a directory with {memory_bytes >> 30} GiB free "
        "that is not mounted noexec.",
    )


def _failure(status: int, console: str) -> Exception:
    hint = "Check that the machine has free memory, and that linux.uml is from Debian 12 or 13."
    if "Kernel mode fault" in console:
        hint = "The kernel itself crashed. Start the lab again, or use --kernel qemu."
    return Internal(
        f"user-mode-linux exited with status {status} before the command finished: {console}", hint=hint
    )


def _is_over(folder: Path) -> bool:
    """Report whether the command has finished or the kernel has panicked."""
    return (folder / "status").exists() or b"Kernel panic" in (folder / "console").read_bytes()


def _boot(command: Sequence[str], env: Mapping[str, str], passed: Sequence[int], folder: Path) -> int:
    """Run the kernel until it exits, or kill it if it does not power off soon after its job.

    Powering off can hang (about once in a few hundred runs). All data is on disk by then.
    """
    with (
        (folder / "console").open("w") as console,
        guest.watchdog() as watch_this_group,
        reserve_cpu() as cpu,
    ):

        def prepare() -> None:
            watch_this_group()
            _before_boot(cpu)

        boot = subprocess.Popen(
            command,
            env=env,
            stderr=console,
            pass_fds=passed,
            start_new_session=True,
            preexec_fn=prepare,  # noqa: PLW1509  only system calls
        )
        while not _is_over(folder):
            _boost_autogroup(boot.pid)
            with contextlib.suppress(subprocess.TimeoutExpired):
                return boot.wait(_POLL_INTERVAL_S)
        with contextlib.suppress(subprocess.TimeoutExpired):
            return boot.wait(_SWITCH_OFF_S)
    return boot.wait()


@contextlib.contextmanager
def reserve_cpu(name: str = "swarmnet-uml") -> Generator[int]:
    """Yield a CPU that no other kernel is pinned to, if there is one. A socket's name is the reservation."""
    allowed = sorted(os.sched_getaffinity(0))
    with socket.socket(socket.AF_UNIX) as reservation:
        for cpu in allowed:
            with contextlib.suppress(OSError):
                reservation.bind(f"\0{name}-{cpu}")
                break
        else:
            cpu = allowed[os.getpid() % len(allowed)]
        yield cpu


def _before_boot(cpu: int) -> None:
    """Pin the kernel to one CPU and raise its priority.

    user-mode-linux uses ptrace, so each system call switches between two host processes. That costs two to
    three times as much across CPUs, and five times as much if other processes run in between.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a panic would dump all of its memory
    os.sched_setaffinity(0, {cpu})
    with contextlib.suppress(PermissionError):  # not allowed in some containers; only slower
        os.nice(_NICENESS)


def _boost_autogroup(pid: int) -> None:
    """Raise the priority of the kernel's autogroup (sched(7)).

    Niceness only counts within an autogroup, and the kernel has its own session.
    """
    with contextlib.suppress(OSError):  # not permitted, no autogroups, or the process just exited
        Path(f"/proc/{pid}/autogroup").write_text(str(_NICENESS))


def _command(folder: Path, memory_bytes: int, descriptors: Sequence[int]) -> list[str]:
    files, out, err, browsers = descriptors
    return [
        UML, f"mem={memory_bytes >> 20}M", "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "rw",
        f"uml_dir={_path(files)}", "con=null", f"con0=fd:{out}", f"con1=null,fd:{err}", "con2=null,fd:2",
        f"con3=fd:{browsers}", "console=tty2", "quiet", "loglevel=1",
        "init=/bin/sh", "--", f'"{folder}/init"',
    ]  # fmt: skip
