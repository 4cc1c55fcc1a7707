"""Actors that churn networks, secrets, configs and keys, and that kill CLI clients."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Container, Mapping
from functools import partial
from itertools import count
from typing import Final

from tests.soak.actors import Actor, Context, Removal
from tests.soak.journal import Check
from tests.soak.services import SHARED

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import rotation

_CLIENT_LIFETIME_S: Final = (0.5, 6.0)


class Objects(Actor):
    """An actor that creates a few networks, secrets and configs, and removes them in random order."""

    name = "thing"

    def __init__(self, context: Context, number: int = 0) -> None:
        super().__init__(context, number)
        self._numbers = count(1)

    def act(self) -> None:
        created = [self._make(f"{self.title}{next(self._numbers)}") for _ in range(self.rng.randint(1, 4))]
        self.rng.shuffle(created)
        for remove, name in created:
            self.remove(remove, name)
            self.journal.record_action("things removed", f"{name} removed", name)

    def _make(self, name: str) -> Removal:
        kind = self.rng.choice(("network", "network", "secret", "config"))
        return self.make(kind, name, encrypted=self.rng.random() < 0.5)


class Keys(Actor):
    """An actor that rotates all keys and checks that the rotations finish.

    A node that goes down meanwhile causes another rotation of its networks, which gets its own timeout.
    """

    name = "keys"
    pause_s = (3.0, 12.0)

    def act(self) -> None:
        before = {id_: _epoch(scope) for id_, scope in list(self.cache.scopes.items())}
        causes = self._causes()
        self.journal.record_action("rotations of all keys", "rotation of all keys is requested")
        self.retry_call(self.client.RotateKeys, control.RotateKeysRequest(), "all keys are rotated")
        old, what = before, "all keys have rotated"
        for ended in count(1):
            took_s = self.wait(partial(have_retired, self.cache.scopes, old), what)
            self.journal.note(f"{what} after {took_s:.1f} s")
            old, what = in_rotation(self.cache.scopes, before), "the rotations that followed have ended"
            if not old:
                return
            if ended > 1 + self._causes() - causes:  # 1: a rotation may have been under way
                self.journal.fault(Check.WAIT, "keys keep rotating without a cause")
                return

    def _causes(self) -> int:
        return self.cache.losses + self.context.extra_rotations


def have_retired(scopes: Mapping[str, types.KeyScope], old: Mapping[str, int]) -> bool:
    """Report whether each scope in `old` has retired the given epoch or has been removed."""
    return all(_oldest(scope) > old[id_] for id_, scope in list(scopes.items()) if id_ in old)


def in_rotation(scopes: Mapping[str, types.KeyScope], among: Container[str]) -> dict[str, int]:
    """Return the next epoch to be retired for each scope in `among` with a running or pending rotation."""
    return {
        id_: _oldest(scope)
        for id_, scope in list(scopes.items())
        if id_ in among and (scope.again or scope.phase != types.ROTATION_PHASE_STABLE)
    }


def _oldest(scope: types.KeyScope) -> int:
    return min(epoch.number for epoch in scope.epochs)


def _epoch(scope: types.KeyScope) -> int:
    return rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)


class Clients(Actor):
    """An actor that runs CLI commands that list, watch and follow, and kills them part-way."""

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
        host, command = self.rng.choice(self.context.managers), self.rng.choice(self._COMMANDS)
        self.journal.record_action("clients killed", f"`swarmnet {command}` on {host.name}", host.name)
        process = self.context.lab.popen(
            host.name, ["swarmnet", *command.split()], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            process.wait(self.rng.uniform(*_CLIENT_LIFETIME_S))
        except subprocess.TimeoutExpired:
            os.kill(process.pid, signal.SIGKILL)
            process.wait()
