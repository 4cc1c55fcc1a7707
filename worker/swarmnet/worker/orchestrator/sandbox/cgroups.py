"""Limits on a task's CPU time, memory, processes and devices, enforced with cgroup v2 or v1.

Every task gets the cpu, memory and pids controllers, because runtimes such as Java read no limit unless they
see them all. On a hybrid host, each controller belongs to one of the two versions. A task's cgroups are
removed with the task. If the host cannot enforce a requested limit, the task does not start.
"""

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import Ability
from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system import kernel_setup
from swarmnet.worker.orchestrator.sandbox import device_rule

log = structlog.get_logger()

ROOT: Final = Path("/sys/fs/cgroup")
KERNEL: Final = Path("/proc/sys/kernel")
_PARENT: Final = "swarmnet"
_SHARES: Final = 4
"""A task without a pids limit may use 1/_SHARES of the host's processes."""
_MAX_PIDS: Final = 1 << 22
"""The highest pids limit that the kernel accepts."""
_PERIOD_US: Final = 100_000
_UNLIMITED: Final = "unlimited"
"""The cgroup v2 that tasks share if the host has no controller there."""
_NO_MEMORY_LIMIT: Final = 1 << 62
"""cgroup v1 shows a number above this for a group without a limit."""
ACCOUNTED: Final = "accounted"
"""The spec field by which `doctor` and the packages tell a task from those of releases before 0.8.0."""
_ALLOWED_DEVICES: Final[Mapping[int, tuple[int, ...]]] = {1: (3, 5, 7, 8, 9), 5: (0, 2), 136: ()}
"""The allowed character devices, as minor numbers by major number: null, zero, full, random and urandom; tty
and ptmx; and all pseudoterminals, of which a task sees only its own.
"""
_RULES: Final = frozenset(
    f"c {major}:{minor} rwm" for major, minors in _ALLOWED_DEVICES.items() for minor in minors or "*"
)
"""The allowed devices in the syntax of cgroup v1."""
_SAMPLES: Final = {
    Ability.MEMORY_LIMIT: types.Resources(memory_bytes=1 << 30),
    Ability.SWAP_LIMIT: types.Resources(memory_bytes=1 << 30, swap_bytes=0),
    Ability.SWAPPINESS: types.Resources(swappiness=0),
    Ability.CPU_LIMIT: types.Resources(nano_cpus=10**7),  # cgroup v1 refuses more than an ancestor has
    Ability.PIDS_LIMIT: types.Resources(pids=100),
}


def probe_limits(root: Path = ROOT) -> list[types.HostAbility]:
    """Return the host's abilities to limit tasks, by setting each limit on an empty cgroup.

    That has a parent of its own, so that no controller is turned on for the running tasks.
    """
    parent, rows = f"{_PARENT}-probe-{secrets.token_hex(4)}", []
    for ability, limits in _SAMPLES.items():
        try:
            limit("task", limits, root, parent)
        except NotSupportedHere as error:
            rows.append(ability.absent(error.message, error.hint))
        else:
            rows.append(ability.present())
    for tree in _trees(root):
        for group in (tree / parent / "task", tree / parent):
            with suppress(OSError):  # this tree has none
                group.rmdir()
    return rows


def spec_fields(task_id: str, limits: types.Resources) -> Iterator[tuple[str, str]]:
    """Create a task's cgroups. Yield the spec fields that name them, and those for shim/log_pace.py.

    Raise NotSupportedHere if a limit cannot be enforced.
    """
    limited = (*limit(task_id, limits), *limit_pids_by_default(task_id, limits))
    groups = list(dict.fromkeys((*limited, *_accounting_groups(task_id))))
    _limit_swap_by_default(groups, limits)
    yield from (("cgroup", str(each)) for each in (*groups, *restrict_devices(groups)))
    yield ACCOUNTED, ""
    if not limits.nano_cpus:
        return
    yield "nano_cpus", str(_quota_us(limits) * 10**9 // _PERIOD_US)
    for group in groups:
        if (group / "cpu.max").exists():
            yield "cpu_usage", str(group / "cpu.stat")
        elif (group / "cpuacct.usage").exists():
            yield "cpu_usage", str(group / "cpuacct.usage")


def _accounting_groups(task_id: str) -> Iterator[Path]:
    """Create and yield the task's cgroups for CPU time and memory, as far as the host has the controllers."""
    is_v2 = _v2_root(ROOT) == ROOT
    for controller in ("cpu", "memory") if is_v2 else ("cpu", "cpuacct", "memory"):
        with suppress(NotSupportedHere):
            yield _make(ROOT, controller, task_id)[1]


def _limit_swap_by_default(groups: Sequence[Path], limits: types.Resources) -> None:
    """Allow as much swap as memory, like Docker, if the kernel accounts for swap."""
    if not limits.memory_bytes or limits.HasField("swap_bytes"):
        return
    settings = {
        "memory.memsw.limit_in_bytes": 2 * limits.memory_bytes,
        "memory.swap.max": limits.memory_bytes,
    }
    for group, name in product(groups, settings):
        if (group / name).exists():
            with suppress(OSError):  # cgroup v1 without swap accounting
                (group / name).write_text(str(settings[name]))


def _quota_us(limits: types.Resources) -> int:
    return max(limits.nano_cpus * _PERIOD_US // 10**9, 1000)  # the kernel's minimum


def limit(task_id: str, limits: types.Resources, root: Path = ROOT, under: str = _PARENT) -> list[Path]:
    """Create and return the cgroups that enforce `limits`. Raise NotSupportedHere if the host cannot."""
    groups = []
    for controller, settings in _settings(limits):
        version, group = _make(root, controller, task_id, under)
        for name, value in settings[version - 1].items():
            _set(group / name, value)
        groups.append(group)
    return list(dict.fromkeys(groups))


def _set(setting: Path, value: str) -> None:
    """Write a cgroup setting. Raise NotSupportedHere if the kernel lacks it, as some lack swap limits."""
    try:
        setting.write_text(value)
    except OSError as error:
        raise NotSupportedHere(
            f"this node cannot set {setting.name} to {value}: {error.strerror}", hint="Remove the limit."
        ) from None


def limit_pids_by_default(
    task_id: str, limits: types.Resources, root: Path = ROOT, kernel: Path = KERNEL
) -> list[Path]:
    """Cap a task without a pids limit at a quarter of the host's processes, and return its cgroup.

    Return an empty list if the task has its own limit or the host has no pids controller.
    """
    if limits.pids:
        return []
    maximum = host_pid_limit(kernel) // _SHARES
    try:
        _, group = _make(root, "pids", task_id)
        (group / "pids.max").write_text(str(maximum))
    except (OSError, NotSupportedHere) as error:
        _warn(str(error))
        return []
    return [group]


def host_pid_limit(kernel: Path = KERNEL) -> int:
    """Return the maximum number of processes on the whole host."""
    return min(int((kernel / name).read_text()) for name in ("pid_max", "threads-max"))


@cache
def _warn(reason: str) -> None:
    """Log the warning once per reason, because it would repeat for every task."""
    log.warning("cannot limit the number of processes per task", reason=reason)


def restrict_devices(joined: Sequence[Path], root: Path = ROOT) -> list[Path]:
    """Restrict tasks to the allowed devices, and return the cgroups to join in addition to `joined`.

    This is a best-effort second line of defence: a task's mounts already block other devices.
    """
    with suppress(OSError):
        v2 = _v2_root(root)
        if v2 != root and (v1 := root / "devices").is_dir():
            return [_with_rules(v1 / _PARENT)]
        group = v2 / _PARENT / _UNLIMITED
        group.mkdir(parents=True, exist_ok=True)
        device_rule.attach(v2 / _PARENT, _ALLOWED_DEVICES)  # also covers the cgroups of tasks with limits
        return [] if any(each.is_relative_to(v2) for each in joined) else [group]
    return []


def _with_rules(group: Path) -> Path:
    group.mkdir(exist_ok=True)
    if frozenset((group / "devices.list").read_text().splitlines()) != _RULES:
        (group / "devices.deny").write_text("a")
        for each in sorted(_RULES):
            (group / "devices.allow").write_text(each)
    return group


def _settings(limits: types.Resources) -> Iterator[tuple[str, tuple[dict[str, str], dict[str, str]]]]:
    """Yield each needed controller with its settings for cgroup v1 and for v2."""
    if limits.nano_cpus:
        quota_us = _quota_us(limits)
        v1 = {"cpu.cfs_period_us": str(_PERIOD_US), "cpu.cfs_quota_us": str(quota_us)}
        yield "cpu", (v1, {"cpu.max": f"{quota_us} {_PERIOD_US}"})
    if limits.memory_bytes:
        maximum = str(limits.memory_bytes)
        v1, v2 = {"memory.limit_in_bytes": maximum}, {"memory.max": maximum}
        if limits.HasField("swap_bytes"):
            swap = limits.swap_bytes
            v1["memory.memsw.limit_in_bytes"] = str(limits.memory_bytes + swap if swap >= 0 else -1)
            v2["memory.swap.max"] = str(swap) if swap >= 0 else "max"
        yield "memory", (v1, v2)
    if limits.HasField("swappiness"):
        swappiness = {"memory.swappiness": str(limits.swappiness)}
        yield "memory", (swappiness, swappiness)
    if limits.pids:
        pids = {"pids.max": str(limits.pids + (limits.pids != _MAX_PIDS))}  # one more for the task's keeper
        yield "pids", (pids, pids)


def _v2_root(root: Path) -> Path:
    """Return the mount point of cgroup v2, which is `unified` on a hybrid host."""
    return root if (root / "cgroup.controllers").exists() else root / "unified"


def _make(root: Path, controller: str, task_id: str, under: str = _PARENT) -> tuple[int, Path]:
    """Create the task's cgroup for a controller. Return the cgroup version and the path."""
    v2 = _v2_root(root)
    try:
        if v2 != root and (root / controller / "tasks").exists():  # not just an empty mount point
            version, parent = 1, root / controller
        elif v2 == root or controller in _controllers(v2):
            version, parent = 2, v2
            (parent / under).mkdir(exist_ok=True)
            for each in (parent, parent / under):
                (each / "cgroup.subtree_control").write_text(f"+{controller}")
        else:
            raise FileNotFoundError(2, f"{root} has no such controller")
        group = parent / under / task_id
        group.mkdir(parents=True, exist_ok=True)
        group.chmod(0o755)  # every user of the task may read its limits
    except OSError as error:
        raise NotSupportedHere(
            f"this node cannot limit {controller}: {error.strerror}",
            hint=kernel_setup.controller_remedy(controller)
            or f"Mount cgroups at {root} with the {controller} controller and restart swarmnet-worker, "
            "or remove the limit.",
        ) from None
    return version, group


def _controllers(v2: Path) -> Sequence[str]:
    """Return the controllers available in cgroup v2, or none if it is not mounted."""
    listed = v2 / "cgroup.controllers"
    return listed.read_text().split() if listed.exists() else ()


def _trees(root: Path) -> list[Path]:
    if (v2 := _v2_root(root)) == root:
        return [root]
    return [v2, *(root / each for each in ("cpu", "cpuacct", "memory", "pids"))]


def _groups(task_id: str, root: Path) -> list[Path]:
    """Return the paths at which a task may have a cgroup."""
    return [tree.joinpath(_PARENT, task_id) for tree in _trees(root)]


def release(task_id: str, root: Path = ROOT) -> None:
    """Remove the cgroups of a task that has ended."""
    for group in _groups(task_id, root):
        with suppress(
            OSError
        ):  # it is missing, or has a process that is still exiting and stays until reboot
            group.rmdir()


def ran_out_of_memory(task_id: str, root: Path = ROOT) -> bool:
    """Report whether the task has a memory limit, and the OOM killer has killed one of its processes."""
    for group in filter(_limits_memory, _groups(task_id, root)):
        for name in ("memory.events", "memory.oom_control"):
            with suppress(OSError):
                words = (group / name).read_text().split()
                if "oom_kill" in words and words[words.index("oom_kill") + 1] != "0":
                    return True
    return False


def _limits_memory(group: Path) -> bool:
    for name in ("memory.max", "memory.limit_in_bytes"):
        with suppress(OSError, ValueError):  # another controller's group, or "max"
            return int((group / name).read_text()) < _NO_MEMORY_LIMIT
    return False
