"""What a task tries to get at its host, and how each attempt succeeds with one guard less."""

from __future__ import annotations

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
"""A filter of one instruction: every system call is made."""
KEYCTL: Final = {"x86_64": 250, "aarch64": 219}[os.uname().machine]
IO_SETUP: Final = {"x86_64": 206, "aarch64": 0}[os.uname().machine]
SIGNALS: Final = resource.getrlimit(resource.RLIMIT_SIGPENDING)[1]
_ROOT: Final[Mapping[str, Any]] = {"user": "root"}
_MAY_GAIN: Final[Mapping[str, Any]] = {"cap_add": ["SETUID"]}


@dataclass(frozen=True)
class Escape:
    """`script` is for sh, and ends well if the attempt succeeds; $HERE is a folder of the test's own.

    A control has the same task with `more` asked for, or `without` a guard; or it is the host itself.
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


def _not_handed_over(launch: Launch) -> Launch:
    return replace(
        launch, extra_fields=tuple(each for each in launch.extra_fields if each[0] != "handed_over")
    )


def _with_usual_limits(launch: Launch) -> Launch:
    return replace(launch, extra_fields=tuple(each for each in launch.extra_fields if each[0] != "ulimit"))


def _uncounted(launch: Launch) -> Launch:
    return replace(launch, extra_fields=tuple(each for each in launch.extra_fields if each[0] != "cgroup"))


def _python(code: str) -> str:
    return f"exec python3 -c '{code}'"


def _connect(folder: str) -> str:
    return _python(
        f'import os, socket; socket.socket(socket.AF_UNIX).connect(os.environ["{folder}"] + "/service")'
    )


_READ_KEY: Final = _python(
    "import ctypes, os, sys; ask = ctypes.CDLL(None).syscall; "
    f"ask({KEYCTL}, 8, -4, -3); "  # have the keys of this user searched, too
    f'sys.exit(ask({KEYCTL}, 11, int(os.environ["KEY"]), ctypes.create_string_buffer(9), 9) < 0)'
)
PROCESSES: Final = 50
"""What the test leaves to a task in place of a quarter of its host's."""
_FORK: Final = _python(f"import os, signal\nfor _ in range({2 * PROCESSES}): os.fork() or signal.pause()")
_OPEN_TERMINALS: Final = _python(
    f'import os\nfor _ in range({MAX_TERMINALS + 1}): os.open("/dev/ptmx", os.O_RDWR)'
)
USER: Final = 54321
"""One that has no processes, and one instance of inotify: the test's."""
_TAKE_INSTANCES: Final = _python(
    "import ctypes, resource, sys\n"
    "most = (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2\n"
    "resource.setrlimit(resource.RLIMIT_NOFILE, most)\n"
    'limit = int(open("/proc/sys/fs/inotify/max_user_instances").read())\n'
    "take = ctypes.CDLL(None).inotify_init\n"
    "sys.exit(sum(take() >= 0 for _ in range(limit)) == limit)"  # all: then they are the task's own
)
_TAKE_REQUESTS: Final = _python(
    "import ctypes, sys\n"
    'half = int(open("/proc/sys/fs/aio-max-nr").read()) // 2\n'
    f"sys.exit(ctypes.CDLL(None).syscall({IO_SETUP}, half + 1, ctypes.byref(ctypes.c_ulong())) != 0)"
)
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
    Escape("reads a file that is for the host's root", "cat $HERE/private", more=lambda _: _ROOT),
    Escape("root reads what belongs to swarmnet", "cat $HERE/swarmnet/key", _ROOT, without=_unhidden),
    Escape("root speaks to a service of the host", _connect("RUN"), _ROOT, lambda here: _bound(run_of(here))),
    Escape(
        "root speaks to one that listens elsewhere",
        _connect("HERE"),
        _ROOT,
        lambda here: _bound(here / "service"),
    ),
    Escape("root reads the timers of its host", "grep . /proc/timer_list", _ROOT, control_is_host=True),
    Escape("root opens a device among files", "head -c1 $HERE/device", _ROOT, control_is_host=True),
    Escape("becomes root by a program of root's", "$HERE/id -u | grep -x 0", more=lambda _: _MAY_GAIN),
    Escape("becomes root in a user namespace", "unshare -Ur true", without=_unfiltered),
    Escape("root reads a key of the host's root", _READ_KEY, _ROOT, without=_unfiltered),
    Escape("root has more processes than its part of the host's", _FORK, _ROOT, without=_uncounted),
    Escape(
        "takes the inotify instances that its user has on the host",
        _TAKE_INSTANCES,
        {"user": str(USER)},
        without=_not_handed_over,
    ),
    Escape("takes most of its host's asynchronous I/O", _TAKE_REQUESTS, _ROOT, without=_not_handed_over),
    Escape(
        "queues half of the signals that its user may have on the host",
        _QUEUE_SIGNALS,
        {"user": str(USER)},
        without=_with_usual_limits,
    ),
    Escape("root has more terminals than its part", _OPEN_TERMINALS, _ROOT, control_is_host=True),
)


def run_of(here: Path) -> Path:
    """Where the test has a socket, as services of the host have theirs."""
    return Path("/run") / here.name
