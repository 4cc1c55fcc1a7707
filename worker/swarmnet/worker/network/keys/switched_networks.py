"""The networks that were encrypted while running, kept on disk so that no restored state can undo that.

The file is JSON: {NETWORK ID: STAGE}. A network that was created encrypted is so in every backup.
"""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Internal
from swarmnet.core.limits import MAX_NETWORKS
from swarmnet.core.network.changes.encrypting import PHASES, Stage, stage_of
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.interface import NetworkAssignment

log = structlog.get_logger()

_MAX_NETWORKS: Final = 2 * MAX_NETWORKS
"""Beyond this many, the oldest networks that are no longer assigned are forgotten."""


class SwitchedNetworks:
    """The furthest stage that this worker has had in each network that it has switched to ESP.

    Raises Internal if the file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._disk = path, DiskThread(path.parent)
        self._stages = _load(path)
        self._unsaved = False
        self.refused: frozenset[str] = frozenset()
        """The ids of the networks for which the last assignment had an earlier stage."""
        self.error = ""
        """The error of the last failed save. Each call of `admit` retries."""

    def ids(self) -> list[str]:
        """Return the ids of all recorded networks, assigned or not."""
        return list(self._stages)

    async def admit(self, assignment: NetworkAssignment) -> NetworkAssignment:
        """Return the assignment with no network in an earlier stage than before, and record later ones."""
        raised = {}
        for id_, assigned in assignment.networks.items():
            network, known = assigned.network, self._stages.get(id_, Stage.PLAIN)
            if (stage := stage_of(network)) < known:
                kept = types.Network()
                kept.CopyFrom(network)
                kept.encrypting.phase = PHASES[known]
                raised[id_] = replace(assigned, network=kept)
            elif stage > max(known, Stage.PREPARED) and (
                not network.encrypted or network.HasField("encrypted_at")
            ):
                self._stages[id_], self._unsaved = stage, True
        for id_ in raised.keys() - self.refused:
            log.warning("refusing to turn off a network's encryption", network=raised[id_].network.name)
        self.refused = frozenset(raised)
        if self._unsaved:
            excess = max(0, len(self._stages) - _MAX_NETWORKS)
            for id_ in [each for each in self._stages if each not in assignment.networks][:excess]:
                del self._stages[id_]
            await self._save()
        return replace(assignment, networks={**assignment.networks, **raised}) if raised else assignment

    async def _save(self) -> None:
        try:
            await self._disk.run(partial(replace_file, self._path, json.dumps(self._stages).encode()))
        except OSError as error:  # refusing to switch would keep plaintext in use
            self.error = f"cannot record which networks are encrypted: {error}"
        else:
            self._unsaved, self.error = False, ""


def _load(path: Path) -> dict[str, Stage]:
    try:
        return {str(id_): Stage(stage) for id_, stage in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except (ValueError, AttributeError, TypeError) as error:
        raise Internal(
            f"cannot read the record of encrypted networks at {path}: {error}",
            hint="Delete the file. The worker writes it again from its next assignment.",
        ) from error
