"""The C library calls that replace functions missing from some Python builds."""

import ctypes
import fcntl
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.host.system import libc

_PRINT_STATE = (
    "import os; print(os.getsid(0) == os.getpid(), dict(os.environ), os.path.exists('/proc/self/fd/9'))"
)


def _wait(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def test_spawn_starts_a_new_session_and_applies_file_actions(tmp_path: Path) -> None:
    output = tmp_path / "output"
    actions = [
        (os.POSIX_SPAWN_OPEN, 1, str(output), os.O_WRONLY | os.O_CREAT, 0o600),
        (os.POSIX_SPAWN_DUP2, 1, 9),
        (os.POSIX_SPAWN_DUP2, 1, 8),
        (os.POSIX_SPAWN_CLOSE, 8),
    ]
    assert _wait(libc.spawn([sys.executable, "-I", "-S", "-c", _PRINT_STATE], actions)) == 0
    # An interpreter may put LC_CTYPE there itself.
    assert output.read_text() in ("True {} True\n", "True {'LC_CTYPE': 'C.UTF-8'} True\n")
    assert output.stat().st_mode & 0o777 == 0o600


def test_spawn_error_names_the_missing_program() -> None:
    with pytest.raises(FileNotFoundError, match="No such file or directory: '/no/such'"):
        libc.spawn(["/no/such"], [])


def test_pidfd_signals_and_watches_a_process() -> None:
    pid = libc.spawn(["/bin/sleep", "600"], [])
    watched = libc.pidfd_open(pid)
    try:
        libc.pidfd_send_signal(watched, signal.SIGKILL)
        ended = select.poll()
        ended.register(watched, select.POLLIN)
        assert ended.poll(TIMEOUT_S * 1000)
        assert _wait(pid) == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            libc.pidfd_send_signal(watched, signal.SIGKILL)
    finally:
        os.close(watched)
    with pytest.raises(ProcessLookupError):
        libc.pidfd_open(pid)


def test_fork_sibling_creates_a_child_of_the_parent(tmp_path: Path) -> None:
    output = tmp_path / "output"
    program = "from swarmnet.host.system import libc; print(libc.fork_sibling())"
    actions = [(os.POSIX_SPAWN_OPEN, 1, str(output), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)]
    assert _wait(libc.spawn([sys.executable, "-c", program], actions)) == 0
    sibling = max(map(int, output.read_text().split()))
    assert _wait(sibling) == 0
    assert sorted(output.read_text().split()) == ["0", str(sibling)]


def test_memfd_is_close_on_exec() -> None:
    with open(libc.memfd_create("what"), "r+b") as file:
        file.write(b"x" * 10_000)
        file.flush()
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:what (deleted)"
        assert fcntl.fcntl(file, fcntl.F_GETFD) & fcntl.FD_CLOEXEC


def test_a_file_system_is_synced() -> None:
    folder = os.open("/dev/shm", os.O_RDONLY)
    libc.syncfs(folder)
    os.close(folder)
    with pytest.raises(OSError, match="syncfs: Bad file descriptor"):
        libc.syncfs(folder)


def test_a_shim_starts_without_the_module_ctypes() -> None:
    """Importing ctypes would add a third to the interpreter's start-up time."""
    program = "import sys, swarmnet.worker.orchestrator.shim.shim; print('ctypes' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program]) == b"False\n"


def test_packed_integers_and_pointers_match_ctypes() -> None:
    text = b"a text"
    assert libc.numbers(4, 1, -2, 3) == bytes((ctypes.c_int32 * 3)(1, -2, 3))
    assert libc.numbers(8, 2**64 - 1) == bytes(ctypes.c_uint64(2**64 - 1))
    assert libc.pointer(text) == bytes(ctypes.c_char_p(text))
