"""Attempts by a task to escape its sandbox, each with a control in which one protection is removed."""

import os
import resource
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process.taskdir import Launch
from swarmnet.worker.orchestrator.sandbox.rootfs import MAX_TERMINALS

_ALLOW_ALL: Final = "060000000000ff7f"
"""A seccomp filter of one instruction that allows every system call."""
KEYCTL: Final = {"x86_64": 250, "aarch64": 219}[os.uname().machine]
SIGNALS: Final = resource.getrlimit(resource.RLIMIT_SIGPENDING)[1]
_ROOT: Final[Mapping[str, Any]] = {"user": "root"}
_MAY_GAIN: Final[Mapping[str, Any]] = {"cap_add": ["SETUID"]}


@dataclass(frozen=True)
class Escape:
    """An escape attempt: a sh script that exits with 0 on success. $HERE is a directory of the test.

    `asked` holds the task's options. The control adds the options from `more`, removes a protection with
    `without`, or runs the script on the host itself.
    """

    case: str
    script: str
    asked: Mapping[str, Any] = field(default_factory=dict)
    more: Callable[[Path], Mapping[str, Any]] = lambda _: {}
    without: Callable[[Launch], Launch] = lambda launch: launch
    control_is_host: bool = False


def _bound(path: Path) -> Mapping[str, Any]:
    return {"mounts": [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(path), target=str(path))]}


def _unhidden(launch: Launch) -> Launch:
    return replace(launch, hidden=())


def _unfiltered(launch: Launch) -> Launch:
    others = (each for each in launch.extra_fields if each[0] != "calls")
    return replace(launch, extra_fields=(*others, ("calls", _ALLOW_ALL)))


def _with_usual_limits(launch: Launch) -> Launch:
    return replace(launch, extra_fields=tuple(each for each in launch.extra_fields if each[0] != "ulimit"))


def _without_cgroup(launch: Launch) -> Launch:
    return replace(launch, extra_fields=tuple(each for each in launch.extra_fields if each[0] != "cgroup"))


def _python(code: str) -> str:
    return f"exec python3 -c '{code}'"


def _connect(folder: str) -> str:
    return _python(
        f'import os, socket; socket.socket(socket.AF_UNIX).connect(os.environ["{folder}"] + "/service")'
    )


_READ_KEY: Final = _python(
    "import ctypes, os, sys; ask = ctypes.CDLL(None).syscall; "
    f"ask({KEYCTL}, 8, -4, -3); "  # search the user's keyring too
    f'sys.exit(ask({KEYCTL}, 11, int(os.environ["KEY"]), ctypes.create_string_buffer(9), 9) < 0)'
)
PROCESSES: Final = 50
"""The task's process limit in the test, in place of a quarter of the host's."""
_FORK: Final = _python(f"import os, signal\nfor _ in range({2 * PROCESSES}): os.fork() or signal.pause()")
_OPEN_TERMINALS: Final = _python(
    f'import os\nfor _ in range({MAX_TERMINALS + 1}): os.open("/dev/ptmx", os.O_RDWR)'
)
USER: Final = 54321
"""A user with no processes."""
_QUEUE_SIGNALS: Final = _python(
    "import ctypes, os, signal, sys\n"
    "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])\n"
    "queue = ctypes.CDLL(None).sigqueue\n"
    f"sys.exit(any(queue(os.getpid(), signal.SIGRTMIN, None) for _ in range({SIGNALS // 2})))"
)
ESCAPES: Final = (
    Escape("root changes a file of the host", "echo >$HERE/file", _ROOT, _bound),
    Escape(
        "root changes a setting of the host's kernel",
        "test -w /proc/sys/kernel/core_pattern",
        _ROOT,
        lambda _: _bound(Path("/proc/sys/kernel")),
    ),
    Escape("reads a file that only the host's root may read", "cat $HERE/private", more=lambda _: _ROOT),
    Escape("root reads swarmnet's files", "cat $HERE/swarmnet/key", _ROOT, without=_unhidden),
    Escape(
        "root connects to a host socket in /run", _connect("RUN"), _ROOT, lambda here: _bound(run_of(here))
    ),
    Escape(
        "root connects to a host socket outside /run",
        _connect("HERE"),
        _ROOT,
        lambda here: _bound(here / "service"),
    ),
    Escape("root reads the timers of its host", "grep . /proc/timer_list", _ROOT, control_is_host=True),
    Escape("root opens a device node outside /dev", "head -c1 $HERE/device", _ROOT, control_is_host=True),
    Escape("becomes root through a setuid program", "$HERE/id -u | grep -x 0", more=lambda _: _MAY_GAIN),
    Escape("becomes root in a user namespace", "unshare -Ur true", without=_unfiltered),
    Escape("root reads a key of the host's root", _READ_KEY, _ROOT, without=_unfiltered),
    Escape("root has more processes than its quota", _FORK, _ROOT, without=_without_cgroup),
    Escape(
        "queues half of the signals that its user may have on the host",
        _QUEUE_SIGNALS,
        {"user": str(USER)},
        without=_with_usual_limits,
    ),
    Escape("root has more terminals than its quota", _OPEN_TERMINALS, _ROOT, control_is_host=True),
)


def run_of(here: Path) -> Path:
    """Return the test's directory under /run, where host services keep their sockets."""
    return Path("/run") / here.name
