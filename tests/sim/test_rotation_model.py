"""The rotation code conforms to rotation.pml: spin's random runs are replayed against the pure core."""

import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from tests.sim.rotation_model import MODEL
from tests.support.permissive import UnsavedEpochs

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.rotation import FINAL_WAIT_S, Ack, ScopeTimers, Terms
from swarmnet.worker.network.keys.scopes import parse_scopes

pytestmark = pytest.mark.extended
_TERMS = Terms(period_s=1e6, deadline_s=2 * FINAL_WAIT_S, grace_s=FINAL_WAIT_S)
_EVENT_S = 1 / 256
"""Time passes between events too, but all events of a run together take less than the shortest wait."""
_START = 1_700_000_000.0
_NO_REPORT, _OLD_EPOCH, _ACKNOWLEDGE, _RETIRED_ALL, _DOWN = range(5)
_SKIP = 5
_HOSTILE = "2"


class SpiCollision(Exception):
    """A worker dropped a key because a new one needs its SPI. The model has no SPIs, so the replay ends."""


class Replay:
    """One method for each line that the model prints. `seen` counts the situations that the run reached."""

    def __init__(self) -> None:
        self.now = _START
        self.seen = Counter[str]()
        self._scope = rotation.first_epoch("net", _START, _TERMS.period_s)
        self._memory, self._acks, self._up = ScopeTimers(), dict[str, Ack](), {"0", "1"}
        self._records = {name: UnsavedEpochs() for name in self._up}
        self._held = {name: self._assignment() for name in self._up}
        self._skipped_to = [0]
        self._absent = set[str]()

    def _number(self, in_model: int) -> int:
        return self._skipped_to[in_model // _SKIP] + in_model % _SKIP

    def _assignment(self) -> dict[str, Epochs]:
        epochs = (
            dispatcher.EpochKey(number=e.number, role=e.role, secret=bytes(32)) for e in self._scope.epochs
        )
        return parse_scopes([dispatcher.ScopeKeys(scope="net", epochs=epochs)])[0]

    async def look(self, lie: int, requested: int, *expected: int) -> None:
        numbers = [each.number for each in self._scope.epochs]
        hostile_acks = {
            _OLD_EPOCH: Ack(frozenset(numbers[:1]), numbers[0]),
            _ACKNOWLEDGE: Ack(frozenset(numbers), numbers[-1]),
            _RETIRED_ALL: Ack(retired=numbers[-1]),
        }
        acks = self._acks | ({_HOSTILE: hostile_acks[lie]} if lie in hostile_acks else {})
        up = frozenset(self._up if lie == _DOWN else {*self._up, _HOSTILE})
        self._scope.again = bool(requested)
        self._scope.ClearField("budget_full_at")
        timers = self._memory.of(self._scope)
        has_silent, is_deferred = (
            len(up) < 3,
            self._scope.phase == rotation.STABLE and bool(self._scope.deferred_for),
        )
        step = rotation.advance(self._scope, up, acks, self.now, _TERMS, timers=timers, has_silent=has_silent)
        if step.scope is not None and step.scope.phase == self._scope.phase:  # it only unlisted skipped nodes
            self._scope = step.scope
            step = rotation.advance(self._scope, up, acks, self.now, _TERMS, has_silent=has_silent)
        if step.scope is None:
            self._memory.note(self._scope, step.timers)
        else:
            self._scope = step.scope
        if step.create > numbers[-1] + 1:
            self._skipped_to.append(step.create)
        self.seen["deferred"] += is_deferred and not step.create
        self.seen["released"] += bool(step.create) and self._scope.reason == "node down"
        self.seen["late"] += bool(step.late)
        self.seen["still late"] += bool(step.late) and timers.final_wait is None
        self.seen["absent"] += any(not each.late for each in self._scope.epochs[-1].skipped)
        self.seen["error"] += any(
            acks[n].error for n in rotation.waiting_for(self._scope, up & acks.keys(), acks)
        )
        self.seen["skip"] += step.create > numbers[-1] + 1 and lie != _RETIRED_ALL
        self.seen["laggard"] += step.timers.drained_at is not None
        self.seen["passed over"] += bool(
            timers.final_wait and step.scope and not step.late and lie <= _OLD_EPOCH
        )
        phase, older, newest, late = expected
        assert self._scope.phase == phase
        assert {each.number for each in self._scope.epochs} == {self._number(older), self._number(newest)}
        assert step.late == {str(each) for each in _members(late)}

    async def apply(self, worker: int, installed: int, sending: int) -> None:
        name = str(worker)
        self._absent.discard(name)
        self._held[name] = await self._records[name].admit(name, self._assignment(), self._held[name])
        self.seen["refusal"] += bool(self._records[name].refused)
        ack = self._acks[name] = self._ack(name)
        expected = {self._number(each) for each in _members(installed)}
        if len({each % 16 for each in expected}) < len(expected):
            raise SpiCollision
        assert ack.installed == expected
        assert ack.sending == self._number(sending)

    async def fail(self, worker: int) -> None:
        name = str(worker)
        self._acks[name] = replace(
            Ack(absent=True) if name in self._absent else self._ack(name), error="failed"
        )

    async def absent(self, worker: int) -> None:
        self._absent.add(str(worker))
        await self.fail(worker)

    def _ack(self, name: str) -> Ack:
        held = self._held[name]["net"]
        sending = held.current.number if held.current else 0
        return Ack(frozenset(held.numbers()), sending, retired=self._records[name].refused.get("net", 0))

    async def crash(self, worker: int) -> None:
        self._held[str(worker)] = {}
        self._acks.pop(str(worker), None)

    async def down(self, worker: int) -> None:
        self._up.remove(str(worker))

    async def orphan(self) -> None:
        self._scope.deferred_for[:] = [1]

    async def register(self, worker: int) -> None:
        self._up.add(str(worker))
        self._acks.pop(str(worker), None)

    async def tick(self) -> None:
        self.now += FINAL_WAIT_S

    async def leader(self) -> None:
        self._memory, self._acks = ScopeTimers(), {}

    async def rollback(self) -> None:
        self._scope = rotation.first_epoch("net", _START, _TERMS.period_s)
        await self.leader()


def _members(bits: int) -> Iterator[int]:
    return (each for each in range(bits.bit_length()) if bits >> each & 1)


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> list[list[str]]:
    """Return the events of one random run for each seed."""
    folder: Path = tmp_path_factory.mktemp("spin")
    command = ["spin", "-T", "-u4000", "-DROTATIONS=3"]
    outputs = (
        subprocess.check_output([*command, f"-n{seed}", f"-DFAULTS={seed % 4}", MODEL], cwd=folder, text=True)
        for seed in range(1, 61)
    )
    return [each.partition("-------------")[0].splitlines()[:400] for each in outputs]


async def _replay(runs: list[list[str]]) -> Counter[str]:
    seen = Counter[str]()
    for lines in runs:
        replay = Replay()
        with suppress(SpiCollision):
            for event, *arguments in map(str.split, lines):
                replay.now += _EVENT_S
                await getattr(replay, event)(*map(int, arguments))
        seen += replay.seen
    return seen


async def test_code_follows_the_model(runs: list[list[str]]) -> None:
    assert (await _replay(runs)).keys() == {
        "deferred",
        "released",
        "late",
        "still late",
        "absent",
        "error",
        "skip",
        "laggard",
        "passed over",
        "refusal",
    }


async def test_deviation_from_the_model_is_detected(
    runs: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "FINAL_WAIT_S", 2 * FINAL_WAIT_S)
    with pytest.raises(AssertionError):
        await _replay(runs)
