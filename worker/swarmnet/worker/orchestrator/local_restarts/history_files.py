"""The tasks' histories, with one file each in the run directory, so that they outlast a worker's restart."""

import json
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.system.files import remove_file, replace_file
from swarmnet.worker.orchestrator.local_restarts.history import History

log = structlog.get_logger()


class HistoryFiles:
    """The histories by task id. Without a `folder`, they last only as long as this process."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._histories: dict[str, History] = {}
        for path in folder.glob("*.json") if folder is not None else ():
            with suppress(OSError, ValueError, LookupError, TypeError, DecodeError):
                self._histories[path.stem] = _decode(json.loads(path.read_bytes()))

    def get(self, task_id: str) -> History | None:
        return self._histories.get(task_id)

    def put(self, task_id: str, history: History) -> None:
        """Save a history, or else delete the old one, which could deny that an end was reported."""
        self._histories[task_id] = history
        if self._folder is None:
            return
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            replace_file(self._folder / f"{task_id}.json", _encode(history), durable=False)
        except OSError as error:
            log.warning("failed to save a task's restart count", task=task_id, error=str(error))
            self._remove(task_id)

    def keep_only(self, task_ids: Collection[str]) -> None:
        for task_id in self._histories.keys() - task_ids:
            del self._histories[task_id]
            self._remove(task_id)

    def _remove(self, task_id: str) -> None:
        if self._folder is not None:
            with suppress(OSError):
                remove_file(self._folder / f"{task_id}.json")


def _encode(history: History) -> bytes:
    return json.dumps(_fields(history)).encode()


def _fields(history: History) -> dict[str, Any]:
    return {
        "restarts": history.restarts.SerializeToString().hex(),
        "running_at": history.running_at,
        "ended_at": history.ended_at,
        "rejections": history.rejections,
        "was_reported": history.was_reported,
        "before": history.before and _fields(history.before),
    }


def _decode(saved: dict[str, Any]) -> History:
    restarts = types.LocalRestarts.FromString(bytes.fromhex(saved["restarts"]))
    before = _decode(saved["before"]) if saved.get("before") else None  # 0.8.0 saved none
    return History(
        restarts, saved["running_at"], saved["ended_at"], saved["rejections"], saved["was_reported"], before
    )
