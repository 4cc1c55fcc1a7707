"""The code conforms to encrypting.pml: spin's random runs are replayed against the leader and the workers."""

import subprocess
from pathlib import Path

import pytest
from tests.sim.rotation_model import ENCRYPTING
from tests.unit import local_raft as local
from tests.unit.manager.network.steps_swarm import NET, Swarm

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.changes import steps
from swarmnet.core.network.changes.encrypting import stage_of
from swarmnet.worker.network.interface import AssignedNetwork, NetworkAssignment
from swarmnet.worker.network.keys.switched_networks import SwitchedNetworks

pytestmark = pytest.mark.extended
_PHASES = ("off", "prepare", "switch", "retire", "incomplete", "on")


class Replay:
    """One method for each line that the model prints. The model's workers 0 and 1 are w1 and w2."""

    def __init__(self, folder: Path) -> None:
        self._swarm, self._folder = Swarm(), folder
        self._plain = self._swarm.network
        self._told = [self._plain, self._plain]
        self.seen: set[str] = set()

    async def look(self, phase: int, missed: int) -> None:
        for _ in range(4):
            progress = self._swarm.look(3)
        self.seen.add(progress)
        assert progress == _PHASES[phase]
        assert self._swarm.network.encrypting.missed_node_ids == [f"node-w{n}" for n in (1, 2) if missed & n]

    async def receive(self, worker: int) -> None:
        self._told[worker] = self._swarm.network

    async def apply(self, worker: int, stage: int, hears: int) -> None:
        record, told = SwitchedNetworks(self._folder.with_suffix(f".{worker}")), self._told[worker]
        admitted = await record.admit(NetworkAssignment("", 0, {NET: AssignedNetwork(told)}))
        assert stage_of(admitted.networks[NET].network) == stage
        self.seen |= {"refusal"} if record.refused else set()
        self._swarm.report(
            f"w{worker + 1}", step=told.step, heard=[1, 2] * hears, switched=bool(record.refused)
        )

    async def register(self, worker: int) -> None:
        self._swarm.acks.forget(f"node-w{worker + 1}")
        self._swarm.change_node(f"w{worker + 1}", state=types.NODE_STATE_READY)

    async def down(self, worker: int) -> None:
        self._swarm.change_node(f"w{worker + 1}", state=types.NODE_STATE_DOWN)

    async def remove(self, worker: int) -> None:
        local.remove(self._swarm.state, types.Node, f"node-w{worker + 1}")

    async def request(self) -> None:
        self._swarm.now += 1
        local.edit(
            self._swarm.state, types.Network, NET, lambda e: steps.start_encrypting(e, self._swarm.now)
        )

    async def cancel(self) -> None:
        await self._swarm.update(encrypted=False)

    async def leader(self) -> None:
        self._swarm.new_leader()

    async def restore(self) -> None:
        def to_plain(network: types.Network) -> None:
            meta = types.Meta.FromString(network.meta.SerializeToString())
            network.CopyFrom(self._plain)
            network.meta.CopyFrom(meta)

        local.edit(self._swarm.state, types.Network, NET, to_plain)
        self._swarm.new_leader()
        self._told = [self._plain, self._plain]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> list[list[str]]:
    """Return the events of one random run for each seed."""
    folder, command = tmp_path_factory.mktemp("spin"), ["spin", "-T", "-u2500", "-DREQUESTS=9"]
    outputs = (
        subprocess.check_output([*command, f"-n{n}", f"-DFAULTS={n % 12}", ENCRYPTING], cwd=folder, text=True)
        for n in range(1, 37)
    )
    return [each.partition("-------------")[0].splitlines()[:120] for each in outputs]


async def _replay(runs: list[list[str]], folder: Path) -> set[str]:
    seen = set[str]()
    for number, lines in enumerate(runs):
        replay = Replay(folder / str(number))
        for event, *arguments in map(str.split, lines):
            await getattr(replay, event)(*map(int, arguments))
        seen |= replay.seen
    return seen


async def test_code_follows_the_model(runs: list[list[str]], tmp_path: Path) -> None:
    assert await _replay(runs, tmp_path) == {*_PHASES, "refusal"}


async def test_deviation_from_the_model_is_detected(
    runs: list[list[str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "awaited", lambda *_: {})
    with pytest.raises(AssertionError):
        await _replay(runs, tmp_path)
