"""The worker's records of its container tasks: engine-tasks/<task id>.json in its state directory.

They say which containers may run while the engine does not answer, in which boot each started, and how it
ended. A record is written before its container is created, and removed after it. Earlier releases stored
none, so the file `complete` says that every container has one. `answered` says that the engine has worked.
"""

import json
from dataclasses import dataclass
from pathlib import Path

import structlog
from google.protobuf import json_format

from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.host.system.files import replace_file
from swarmnet.worker.orchestrator.predecessors import Claim

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Record:
    claim: Claim
    boot: str
    """The id of the boot in which the task started; empty for an unknown earlier one."""
    always_restarts: bool = False
    """True if the task is replaced however it ends."""
    result: TaskStatus | None = None
    earlier: TaskStatus | None = None
    """The result of the previous run, which counts if this run's container never started."""
    was_stopped: bool = False
    run_number: int = 0


class Records:
    """The files of the records. All methods block, and writes raise OSError."""

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "engine-tasks"
        self._complete = self._folder / "complete"

    def load(self) -> tuple[dict[str, Record], bool]:
        """Return the records by task id, and whether they cover all of this worker's containers."""
        records, is_complete = {}, self._complete.exists()
        for path in self._folder.glob("*.json"):
            try:
                saved = json.loads(path.read_bytes())
                claim = Claim(saved["name"], saved["service_id"], frozenset(saved["volumes"]))
                result, earlier = (
                    each and json_format.ParseDict(each, TaskStatus(), ignore_unknown_fields=True)
                    for each in (saved["result"], saved.get("earlier"))
                )
                records[path.stem] = Record(
                    claim,
                    saved["boot"],
                    saved["always_restarts"],
                    result,
                    earlier,
                    saved.get("stopped", False),
                    saved.get("run_number", 0),
                )
            except (OSError, ValueError, LookupError, TypeError, json_format.ParseError) as error:
                log.warning("failed to read container record", file=str(path), error=str(error))
                is_complete = False
        return records, is_complete

    def save(self, task_id: str, record: Record) -> None:
        saved = {
            "name": record.claim.name,
            "service_id": record.claim.service_id,
            "volumes": sorted(record.claim.volumes),
            "boot": record.boot,
            "always_restarts": record.always_restarts,
            "result": record.result and json_format.MessageToDict(record.result),
            "earlier": record.earlier and json_format.MessageToDict(record.earlier),
            "stopped": record.was_stopped,
            "run_number": record.run_number,
        }
        replace_file(self._folder / f"{task_id}.json", json.dumps(saved).encode())

    def remove(self, task_id: str) -> None:
        (self._folder / f"{task_id}.json").unlink(missing_ok=True)

    def has_engine_answered(self) -> bool:
        return (self._folder / "answered").exists()

    def mark_answered(self) -> None:
        if not self.has_engine_answered():
            replace_file(self._folder / "answered", b"")

    def mark_complete(self) -> None:
        if not self._complete.exists():
            replace_file(self._complete, b"")
