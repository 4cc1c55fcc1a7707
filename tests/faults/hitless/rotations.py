"""Back-to-back key rotations: request the next one as soon as all scopes have finished the last."""

import time
from collections.abc import Callable, Mapping
from typing import Final

from tests.faults.hitless.swarm import ExperimentError, Swarm

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import rotation

TIMEOUT_S: Final = 420.0
"""Longer than the deadline after which a slow node is skipped, so a longer rotation is stuck."""
_PAUSE_S: Final = 0.25

Scopes = Mapping[str, types.KeyScope]


class Rotations:
    """A driver of key rotations.

    One rotation takes one network's keys through all phases to STABLE. Gossip rotations are counted apart.
    """

    def __init__(self, swarm: Swarm, networks: frozenset[str], note: Callable[[str], None]) -> None:
        self._swarm = swarm
        self._networks = networks
        self._note = note
        self._seen: dict[str, str] = {}
        self._progress_at = 0.0
        self.done = 0
        self.gossip_done = 0
        self.seconds: list[float] = []
        """The time from each request until all scopes had rotated."""
        self.max_epochs = 0
        """The largest number of epochs that the managers reported for any scope."""

    def run(self, count: int, on_progress: Callable[[int], None] = lambda done: None) -> int:
        """Rotate until at least `count` more rotations are complete, and return how many were."""
        start = self.done
        while self.done - start < count:
            self._round()
            on_progress(self.done - start)
        return self.done - start

    def _round(self) -> None:
        before = self._swarm.keys()
        asked_at = self._progress_at = time.monotonic()
        self._swarm.rotate()
        while not _all_rotated(before, after := self._swarm.keys()):
            self._observe(after)
            if time.monotonic() - self._progress_at > TIMEOUT_S:
                raise ExperimentError(f"rotations are stuck; waiting for {self._swarm.waiting_for()}")
            time.sleep(_PAUSE_S)
        self._observe(after)
        self.seconds.append(time.monotonic() - asked_at)
        done = {id_: _epoch(after[id_]) - _epoch(scope) for id_, scope in before.items()}
        self.done += sum(done[each] for each in self._networks)
        self.gossip_done += sum(n for id_, n in done.items() if id_ not in self._networks)

    def _observe(self, scopes: Scopes) -> None:
        for id_, scope in scopes.items():
            self.max_epochs = max(self.max_epochs, len(scope.epochs))
            phase = types.RotationPhase.Name(scope.phase).removeprefix("ROTATION_PHASE_").lower()
            seen = f"{phase} of epoch {max(each.number for each in scope.epochs)} of {id_[:6]}"
            if self._seen.get(id_) != seen:
                self._seen[id_], self._progress_at = seen, time.monotonic()
                self._note(seen)


def all_stable(scopes: Scopes) -> bool:
    """Report whether no scope is rotating or has a rotation pending."""
    return all(scope.phase == rotation.STABLE and not scope.again for scope in scopes.values())


def _all_rotated(before: Scopes, after: Scopes) -> bool:
    return all_stable(after) and all(_epoch(after[id_]) > _epoch(scope) for id_, scope in before.items())


def _epoch(scope: types.KeyScope) -> int:
    return rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)
