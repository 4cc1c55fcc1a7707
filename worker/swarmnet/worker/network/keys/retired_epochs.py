"""The highest retired epoch of each scope, kept on disk so that no manager or store can bring a key back.

The file is JSON: {"node": ID, "retired": {SCOPE: EPOCH}}. It applies to that node id only. Every key is
derived from the id, so a host that joins again, or joins another swarm, starts with no record.
"""

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.errors import Internal
from swarmnet.core.limits import MAX_NETWORKS
from swarmnet.core.network.keys.epochs import Epochs, without_retired
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.system.files import replace_file

log = structlog.get_logger()

_MAX_SCOPES: Final = 2 * MAX_NETWORKS
"""Beyond this many, the scopes that rotated least recently and are no longer held are forgotten."""


class RetiredEpochs:
    """The record of key epochs that this worker has erased, so that it refuses them if they are sent again.

    Raises Internal if the file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._disk = path, DiskThread(path.parent)
        self._node_id, self._retired = _load(path)
        self._unsaved = False
        self.refused: dict[str, int] = {}
        """The highest retired epoch of each scope for which the last assignment contained a retired one."""
        self.error = ""
        """The error of the last failed save. Each call of `admit` retries."""

    async def admit(
        self, node_id: str, offered: Mapping[str, Epochs], held: Mapping[str, Epochs]
    ) -> dict[str, Epochs]:
        """Return the `offered` key epochs that were not erased before, and record older ones as erased.

        `held` has the epochs now in use, which stand in for refused ones. Both are keyed by scope.
        """
        if node_id != self._node_id:
            self._node_id, self._retired = node_id, {}
        admitted, refused = {}, {}
        for scope, epochs in offered.items():
            retired = self._retired.get(scope, 0)
            admitted[scope] = kept = without_retired(epochs, held.get(scope), retired)
            if kept is not epochs:
                refused[scope] = retired
            if kept.live and kept.live[0].number - 1 > retired:
                self._retired.pop(scope, None)  # keeps the record in the order of the last change
                self._retired[scope], self._unsaved = kept.live[0].number - 1, True
        for scope in refused.keys() - self.refused.keys():
            log.warning("refusing a retired key epoch", scope=scope, retired=refused[scope])
        self.refused = refused
        if self._unsaved:
            excess = max(0, len(self._retired) - _MAX_SCOPES)
            for scope in [each for each in self._retired if each not in offered][:excess]:
                del self._retired[scope]
            await self._save()
        return admitted

    async def _save(self) -> None:
        content = json.dumps({"node": self._node_id, "retired": self._retired}).encode()
        try:
            await self._disk.run(partial(replace_file, self._path, content))
        except OSError as error:  # refusing to rotate would keep the old key in use
            self.error = f"cannot record retired key epochs: {error}"
        else:
            self._unsaved, self.error = False, ""


def _load(path: Path) -> tuple[str, dict[str, int]]:
    try:
        stored = json.loads(path.read_bytes())
        return str(stored["node"]), {scope: int(epoch) for scope, epoch in stored["retired"].items()}
    except FileNotFoundError:
        return "", {}
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise Internal(
            f"cannot read the record of retired key epochs at {path}: {error}",
            hint="Delete the file, then run `swarmnet key rotate`.",
        ) from error
