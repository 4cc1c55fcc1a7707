"""The invariant of the secrets and configs in tasks."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from tests.explore.actions.files import TARGETS, content
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.state import Endpoint, Model


def tasks_have_their_files(evidence: Evidence) -> Iterator[str]:
    """Each task has its service's secret and config, and none from another version."""
    return wrong_files(evidence.round.model, evidence.round.after.endpoints)


def wrong_files(model: Model, endpoints: Iterable[Endpoint]) -> Iterator[str]:
    processes = server_processes()
    for task in (each for each in endpoints if each.owner in model.services):
        if task.id not in processes:
            yield f"{task} ({task.id}) has no process"
            continue
        name = model.services[task.owner].files
        for kind, target in TARGETS.items():
            file = Path(f"{processes[task.id]}/root{target}")
            found = file.read_text() if file.exists() else ""
            if found != (content(kind, name) if name else ""):
                yield f"{task} has {found[:20]!r} in {target}, but its {kind} is {name or 'none'}"


def server_processes() -> dict[str, Path]:
    """Return the /proc directory of each task's server."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cmdline").read_bytes().startswith(b"/usr/bin/python3\0-ISc"):
                ids = re.findall(rb"SWARMNET_TASK_ID=([^\0]+)", (process / "environ").read_bytes())
                found |= dict.fromkeys(map(bytes.decode, ids), process)
    return found
