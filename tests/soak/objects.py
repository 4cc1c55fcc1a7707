"""What comes and goes beside services: networks, secrets, configs, keys, and clients that are killed."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Container, Mapping
from functools import partial
from itertools import count
from typing import Final

from tests.soak.hands import Hand, Removal, Stage
from tests.soak.journal import Check
from tests.soak.services import SHARED

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import rotation

_LIVES_S: Final = (0.5, 6.0)


class Objects(Hand):
    """Made a few at a time, and removed in another order."""

    name = "thing"

    def __init__(self, stage: Stage, number: int = 0) -> None:
        super().__init__(stage, number)
        self._numbers = count(1)

    def act(self) -> None:
        made = [self._make(f"{self.title}{next(self._numbers)}") for _ in range(self.choose.randint(1, 4))]
        self.choose.shuffle(made)
        for remove, name in made:
            self.remove(remove, name)
            self.journal.did("things removed", f"{name} removed", name)

    def _make(self, name: str) -> Removal:
        kind = self.choose.choice(("network", "network", "secret", "config"))
        return self.make(kind, name, encrypted=self.choose.random() < 0.5)


class Keys(Hand):
    """All keys are rotated, and have to come to rest.

    A node that is lost meanwhile adds a rotation of its networks. That is another wait, with its own minute.
    """

    name = "keys"
    pause_s = (10.0, 40.0)

    def act(self) -> None:
        before = {id_: _epoch(scope) for id_, scope in list(self.picture.scopes.items())}
        losses = self.picture.losses
        self.journal.did("rotations of all keys", "all keys are to rotate")
        self.ask(self.client.RotateKeys, control.RotateKeysRequest(), "all keys are rotated")
        old, what = before, "all keys have rotated"
        for ended in count(1):
            took_s = self.wait(partial(have_retired, self.picture.scopes, old), what)
            self.journal.note(f"{what} after {took_s:.1f} s")
            old, what = in_rotation(self.picture.scopes, before), "the rotations that followed have ended"
            if not old:
                return
            if ended > 1 + self.picture.losses - losses:  # 1: a rotation may have been under way
                self.journal.fault(Check.WAIT, "keys go on rotating without a cause")
                return


def have_retired(scopes: Mapping[str, types.KeyScope], old: Mapping[str, int]) -> bool:
    """Whether each of those scopes is without its `old` epoch, or is gone."""
    return all(_oldest(scope) > old[id_] for id_, scope in list(scopes.items()) if id_ in old)


def in_rotation(scopes: Mapping[str, types.KeyScope], among: Container[str]) -> dict[str, int]:
    """The epoch that each scope is to retire next, of those that rotate or are about to."""
    return {
        id_: _oldest(scope)
        for id_, scope in list(scopes.items())
        if id_ in among and (scope.again or scope.phase != types.ROTATION_PHASE_STABLE)
    }


def _oldest(scope: types.KeyScope) -> int:
    return min(epoch.number for epoch in scope.epochs)


def _epoch(scope: types.KeyScope) -> int:
    return rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)


class Clients(Hand):
    """Commands that list, watch and follow, and are killed in the middle."""

    name = "client"
    pause_s = (2.0, 8.0)
    _COMMANDS: Final = (
        "service logs --follow broken",
        "events",
        "monitor",
        "service ps broken",
        "service ls",
        "node ls",
        "network ls",
        "status",
        f"network inspect {SHARED}",
    )

    def act(self) -> None:
        host, command = self.choose.choice(self.stage.managers), self.choose.choice(self._COMMANDS)
        self.journal.did("clients killed", f"`swarmnet {command}` on {host.name}", host.name)
        process = self.stage.lab.popen(
            host.name, ["swarmnet", *command.split()], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            process.wait(self.choose.uniform(*_LIVES_S))
        except subprocess.TimeoutExpired:
            os.kill(process.pid, signal.SIGKILL)
            process.wait()
