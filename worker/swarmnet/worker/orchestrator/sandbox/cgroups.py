"""Limits of a task's CPU time, memory, processes and devices, by the kernel's control groups, version 2 or 1.

A host has one version, or both beside each other: then a controller belongs to one of them.

A group is made for a task that has limits, and removed with the task. A host that cannot limit what is asked
for runs no such task: a limit that does not hold is worse than none.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotSupportedHere
from swarmnet.worker.orchestrator.sandbox import device_rule

log = structlog.get_logger()

ROOT: Final = Path("/sys/fs/cgroup")
KERNEL: Final = Path("/proc/sys/kernel")
_OURS: Final = "swarmnet"
_SHARES: Final = 4
"""The host's processes are divided into so many shares; a task without a limit has one of them."""
_PERIOD_US: Final = 100_000
_UNLIMITED: Final = "unlimited"
"""The group of all tasks without limits."""
_SHIMS: Final = "shims"
_HARMLESS: Final[Mapping[int, tuple[int, ...]]] = {1: (3, 5, 7, 8, 9), 5: (0, 2), 136: ()}
"""null, zero, full, random, urandom; tty, ptmx; all terminals, of which a task sees its own."""
_RULES: Final = frozenset(
    f"c {major}:{minor} rwm" for major, minors in _HARMLESS.items() for minor in minors or "*"
)
"""These devices in the words of version 1."""


def groups_for(task_id: str, limits: types.Resources) -> list[Path]:
    """All that the task is to join. NotSupportedHere when the host cannot limit what is asked for."""
    groups = limit(task_id, limits)
    groups += [each for each in leave_room(task_id, limits) if each not in groups]
    return groups + keep_from_devices(groups)


def limit(task_id: str, limits: types.Resources, root: Path = ROOT) -> list[Path]:
    """The groups that the task is to join; none without limits. NotSupportedHere when the host has none."""
    groups = []
    for controller, settings in _settings(limits):
        version, group = _make(root, controller, task_id)
        for name, value in settings[version - 1].items():
            _set(group / name, value)
        groups.append(group)
    return list(dict.fromkeys(groups))


def _set(setting: Path, value: str) -> None:
    """NotSupportedHere: this kernel has no swap limits, or no swappiness of a group."""
    try:
        setting.write_text(value)
    except OSError as error:
        raise NotSupportedHere(
            f"this node cannot set {setting.name} to {value}: {error.strerror}", hint="Leave the limit out."
        ) from None


def leave_room(task_id: str, limits: types.Resources, root: Path = ROOT, kernel: Path = KERNEL) -> list[Path]:
    """The group of a task without a limit of processes: it takes a quarter of the host's at most."""
    if limits.pids:
        return []
    most = most_processes(kernel) // _SHARES
    try:
        _, group = _make(root, "pids", task_id)
        (group / "pids.max").write_text(str(most))
    except (OSError, NotSupportedHere) as error:
        _warn(str(error))
        return []
    return [group]


def most_processes(kernel: Path = KERNEL) -> int:
    """The limit of the whole host."""
    return min(int((kernel / name).read_text()) for name in ("pid_max", "threads-max"))


@cache
def _warn(reason: str) -> None:
    """Warns once, as it is so for every task."""
    log.warning("a task can take all processes of this host", reason=reason)


def keep_from_devices(joined: Sequence[Path], root: Path = ROOT) -> list[Path]:
    """The groups to join besides those, so that only harmless devices can be opened. This is the
    second guard, where the kernel has it: a task's mounts keep it from devices already."""
    with suppress(OSError):
        second = _second(root)
        if second != root and (first := root / "devices").is_dir():
            return [_with_rules(first / _OURS)]
        group = second / _OURS / _UNLIMITED
        group.mkdir(parents=True, exist_ok=True)
        device_rule.attach(second / _OURS, _HARMLESS)  # those of tasks with limits are in there, too
        return [] if any(each.is_relative_to(second) for each in joined) else [group]
    return []


def move_shim(pid: int, root: Path = ROOT) -> None:
    """Move a shim out of the worker's version 2 group, where systemd would report it as a leftover process at
    each restart of the worker. The task works the same if this fails."""
    if _second(root) == root:
        with suppress(OSError):
            group = root / _OURS / _SHIMS
            group.mkdir(parents=True, exist_ok=True)
            (group / "cgroup.procs").write_text(str(pid))


def _with_rules(group: Path) -> Path:
    group.mkdir(exist_ok=True)
    if frozenset((group / "devices.list").read_text().splitlines()) != _RULES:
        (group / "devices.deny").write_text("a")
        for each in sorted(_RULES):
            (group / "devices.allow").write_text(each)
    return group


def _settings(limits: types.Resources) -> Iterator[tuple[str, tuple[dict[str, str], dict[str, str]]]]:
    """What to write for each controller, in version 1 and in version 2."""
    if limits.nano_cpus:
        quota_us = max(limits.nano_cpus * _PERIOD_US // 10**9, 1000)  # the kernel's least
        first = {"cpu.cfs_period_us": str(_PERIOD_US), "cpu.cfs_quota_us": str(quota_us)}
        yield "cpu", (first, {"cpu.max": f"{quota_us} {_PERIOD_US}"})
    if limits.memory_bytes:
        most = str(limits.memory_bytes)
        first, second = {"memory.limit_in_bytes": most}, {"memory.max": most}
        if limits.HasField("swap_bytes"):
            swap = limits.swap_bytes
            first["memory.memsw.limit_in_bytes"] = str(limits.memory_bytes + swap if swap >= 0 else -1)
            second["memory.swap.max"] = str(swap) if swap >= 0 else "max"
        yield "memory", (first, second)
    if limits.HasField("swappiness"):
        swappiness = {"memory.swappiness": str(limits.swappiness)}
        yield "memory", (swappiness, swappiness)
    if limits.pids:
        yield "pids", ({"pids.max": str(limits.pids)}, {"pids.max": str(limits.pids)})


def _second(root: Path) -> Path:
    """The folder of version 2; beside version 1 it is one of its own."""
    return root if (root / "cgroup.controllers").exists() else root / "unified"


def _make(root: Path, controller: str, task_id: str) -> tuple[int, Path]:
    """The task's group for that controller, and of which version it is."""
    second = _second(root)
    try:
        if second != root and (root / controller).is_dir():
            version, parent = 1, root / controller
        elif second == root or controller in _controllers(second):
            version, parent = 2, second
            (parent / _OURS).mkdir(exist_ok=True)
            for each in (parent, parent / _OURS):
                (each / "cgroup.subtree_control").write_text(f"+{controller}")
        else:
            raise FileNotFoundError(2, f"{root} has no such controller")
        group = parent / _OURS / task_id
        group.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise NotSupportedHere(
            f"this node cannot limit {controller}: {error.strerror}",
            hint=f"Mount the kernel's control groups at {root}, with the controller {controller}, or leave "
            "the limit out.",
        ) from None
    return version, group


def _controllers(second: Path) -> Sequence[str]:
    """The controllers of version 2; none where it is not mounted."""
    listed = second / "cgroup.controllers"
    return listed.read_text().split() if listed.exists() else ()


def _groups(task_id: str, root: Path) -> Iterator[Path]:
    for parent in (_second(root), *(root / each for each in ("cpu", "memory", "pids"))):
        if (group := parent / _OURS / task_id).is_dir():
            yield group


def processes(task_id: str, root: Path = ROOT) -> frozenset[int]:
    """The pids of all that runs in the task; none where it has no group."""
    pids: set[int] = set()
    for group in _groups(task_id, root):
        with suppress(FileNotFoundError):  # the task was removed meanwhile
            pids.update(map(int, (group / "cgroup.procs").read_text().split()))
    return frozenset(pids)


def release(task_id: str, root: Path = ROOT) -> None:
    """The task has ended."""
    for group in _groups(task_id, root):
        with suppress(OSError):  # a process that is not quite gone: the next start of the host takes it away
            group.rmdir()


def ran_out_of_memory(task_id: str, root: Path = ROOT) -> bool:
    """Whether the kernel killed something of it for that."""
    for group in _groups(task_id, root):
        for name in ("memory.events", "memory.oom_control"):
            with suppress(OSError):
                words = (group / name).read_text().split()
                if "oom_kill" in words and words[words.index("oom_kill") + 1] != "0":
                    return True
    return False
