"""The invariant of process tasks' sandboxes. tests/parity compares their details with Docker."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tests.explore.invariants.evidence import Evidence
from tests.explore.invariants.files import server_processes
from tests.explore.model.state import UNABLE_HOST


def tasks_are_confined(evidence: Evidence) -> Iterator[str]:
    """A task has no capability of its hardening and no device of its host, and a cgroup for its memory."""
    model, processes = evidence.round.model, server_processes()
    setup = model.setup
    tasks = (each for each in evidence.round.after.endpoints if each.owner in model.services)
    for task in (each for each in tasks if each.id in processes):
        process = processes[task.id]
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            if "CapEff:\t0000000000000000" not in (process / "status").read_text():
                yield f"{task} has capabilities, although it is not root"
            if _shares_null(process):
                yield f"{task} can change its host's /dev/null"
            has_cgroups = _has_memory_controller("/sys/fs/cgroup") and not (
                setup.unable and task.host == UNABLE_HOST
            )
            if (
                has_cgroups
                and not _has_memory_controller(f"{process}/root/sys/fs/cgroup")
                and process.exists()
            ):
                yield f"{task} has no cgroup for its memory"


def _shares_null(process: Path) -> bool:
    is_protected = os.statvfs(process / "root/dev/null").f_flag & os.ST_RDONLY
    return not is_protected and any(
        (process / each).samefile("/dev/null") for each in ("root/dev/null", "fd/0")
    )


def _has_memory_controller(root: str) -> bool:
    return any(Path(root, each).exists() for each in ("memory.max", "memory/memory.limit_in_bytes"))
