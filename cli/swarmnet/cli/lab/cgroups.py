"""A cgroup subtree for each lab and host, so that tasks in a lab can have resource limits.

Each host sees /sys/fs/cgroup/CONTROLLER/LAB/HOST as its /sys/fs/cgroup/CONTROLLER. cgroup v2 has one tree for
all controllers, either at /sys/fs/cgroup or next to the v1 trees.
"""

import fcntl
import os
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmnet.host.system import libc

ROOT: Final = Path("/sys/fs/cgroup")
_LABS: Final = "swarmnet-lab-*"
_TREES: Final = ("cpu", "memory", "pids", "devices", "unified")
_LIMITING: Final = ("cpu", "memory", "pids")


@contextmanager
def lab_cgroups(lab: str, root: Path = ROOT) -> Generator[None]:
    """Create and lock the lab's cgroups for the block. First remove unlocked ones left by killed labs."""
    with ExitStack() as held:
        for tree in _trees(root):
            with _locked(tree):
                for left in tree.glob(_LABS):
                    _remove_abandoned(left)
                (tree / lab).mkdir()
                held.enter_context(_locked(tree / lab))
        yield
        for tree in _trees(root):
            _remove(tree / lab)


@contextmanager
def _locked(group: Path, how: int = fcntl.LOCK_EX) -> Generator[None]:
    """Hold a lock on the cgroup until the block ends, or until all processes that share it have exited."""
    descriptor = os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, how)
        yield
    finally:
        os.close(descriptor)


def _remove_abandoned(group: Path) -> None:
    """Remove a lab's cgroup unless the lab is still running or is removing it itself."""
    with suppress(BlockingIOError, FileNotFoundError), _locked(group, fcntl.LOCK_EX | fcntl.LOCK_NB):
        _remove(group)


def mount_sys(name: str) -> None:
    """Mount a new /sys for this network namespace, with the child cgroup `name` as its cgroup root."""
    with ExitStack() as until_mounted:
        groups = {tree: _group(tree, name) for tree in _trees(ROOT)}
        opened = {tree: os.open(group, os.O_PATH | os.O_CLOEXEC) for tree, group in groups.items()}
        for descriptor in opened.values():
            until_mounted.callback(os.close, descriptor)
        libc.mount("sys", "/sys", "sysfs")
        if opened and ROOT not in opened:
            libc.mount("cgroup", ROOT, "tmpfs", options="mode=755")
        for tree, descriptor in opened.items():
            tree.mkdir(exist_ok=True)
            libc.mount(f"/proc/self/fd/{descriptor}", tree, flags=libc.MS_BIND)


def remove_child(name: str) -> None:
    """Remove the child cgroup `name` and its descendants, whose processes have ended."""
    for tree in _trees(ROOT):
        _remove(tree / name)


def _trees(root: Path) -> Iterator[Path]:
    """Yield the writable cgroup hierarchies. A container may have none."""
    trees = [root] if (root / "cgroup.controllers").exists() else [root / name for name in _TREES]
    if not (root / "cpuacct").is_symlink():  # most hosts with cgroup v1 have it in the `cpu` tree
        trees.append(root / "cpuacct")
    yield from (tree for tree in trees if (tree / "cgroup.procs").exists() and os.access(tree, os.W_OK))


def _group(tree: Path, name: str) -> Path:
    """Create the child cgroup `name` if needed, enabling the cgroup v2 limit controllers, and return it."""
    for controller in _LIMITING:
        with suppress(OSError):  # cgroup v1, or the controller is unavailable
            (tree / "cgroup.subtree_control").write_text(f"+{controller}")
    group = tree / name
    group.mkdir(exist_ok=True)
    return group


def _remove(group: Path) -> None:
    """Remove an empty cgroup and its descendants."""
    for folder, _, _ in os.walk(group, topdown=False):
        with suppress(OSError):
            Path(folder).rmdir()
