"""What /proc knows of a task beyond its status file, which lags on a full, read-only or stalled disk."""

from contextlib import suppress
from pathlib import Path

from swarmnet.worker.orchestrator.process import shim_processes
from swarmnet.worker.orchestrator.shim import shim
from swarmnet.worker.orchestrator.shim.supervision import HEALTHY, STOPPING, UNHEALTHY


def read_fields(pid: int, memory: int) -> dict[str, list[str]] | None:
    """Return the status that the shim `pid` would write now, or None if the shim is exiting."""
    with suppress(OSError):
        fields = shim.decode(Path(f"/proc/{pid}/fd/{memory}").read_bytes())
        if "notes" not in fields:  # the command has not started, or the result is complete
            return fields
        ended = shim_processes.wait_status(int(fields["init"][0]))
        for note in Path(f"/proc/{pid}/fd/{fields['notes'][0]}").read_bytes().splitlines():
            if note == HEALTHY:
                fields["state"] = ["running"]
            elif note.startswith(UNHEALTHY):
                fields["unhealthy"] = [note.decode(errors="replace")]
            elif note == STOPPING and "unhealthy" not in fields:
                fields["stopped"] = ["1"]
        if ended is not None:
            fields |= {"state": ["ended"], "code": [str(shim.exit_code(ended))], "init": ["0"]}
        return fields
    return None
