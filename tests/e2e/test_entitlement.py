"""Keys are where tasks are, not elsewhere: in what a worker was sent, its memory, its disk and its kernel."""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import pytest
from tests.e2e import forensics
from tests.e2e.forensics import found
from tests.e2e.labs import Swarm, eventually, run_dir, running
from tests.e2e.secrets_of import PASSPHRASE, state_in
from tests.e2e.shown_tunnels import see_a_rotation
from tests.epoch_pair_keys import pair_keys_in

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.pair_key import PairKey

_RECORDER: Final = Path(__file__).with_name("recorder")
_ON: Final = "service create -q --name {name} --network {network} {where} host sleep infinity"


class Scene:
    """Three workers; the network `everywhere` is on all, `elsewhere` on w1 and w3, `passing` on w1 and w2."""

    def __init__(self, swarm: Swarm, record: Path) -> None:
        self.swarm, self.lab, self.record = swarm, swarm.lab, record
        self.nodes = {row["Hostname"]: row["ID"] for row in swarm.rows("node ls")}
        workers = ("w1", "w2", "w3")
        self.pair_keys = {self.nodes[each]: forensics.pair_key(self.lab, each) for each in workers}
        self.epoch_pair_keys: dict[tuple[str, int, str], PairKey] = {}

    def network(self, name: str, option: str) -> None:
        self.swarm.ask(f"network create --driver overlay {option} {name}")

    def service(self, name: str, network: str, where: str) -> None:
        self.swarm.ask(_ON.format(name=name, network=network, where=where))

    def keys(self) -> Mapping[str, Mapping[str, str]]:
        """`key ls` by name."""
        return {row["Name"]: row for row in self.swarm.rows("key ls")}

    def epoch(self, network: str) -> int:
        return int(self.keys()[network]["Epoch"])

    def at_rest(self) -> bool:
        return all(row["Phase"] == "stable" for row in self.keys().values())

    def pieces(self, network: str) -> forensics.Pieces:
        id_ = self.keys()[network]["ID"]
        self.note_pair_keys(id_)
        return forensics.known(self.record, self.pair_keys, self.epoch_pair_keys).pieces(id_)

    def note_pair_keys(self, network_id: str) -> None:
        """Copy the pair keys of the live epochs before the workers erase them."""
        for host in ("w1", "w2", "w3"):
            for epoch, key in pair_keys_in(
                Path(run_dir(self.lab, host), "epoch-pair-keys"), network_id
            ).items():
                self.epoch_pair_keys.setdefault((network_id, epoch, self.nodes[host]), key)

    def in_memory(self, host: str, network: str) -> set[str]:
        return found(forensics.memory(forensics.process_of(self.lab, host)), self.pieces(network))

    def leave_memory(self, host: str, network: str, epoch: str = "") -> None:
        """Waits until the network's keys have, or those of one epoch."""

        def have_left() -> bool:
            return not any(key.endswith(epoch) for key in self.in_memory(host, network))

        try:
            eventually(have_left, f"its keys have left the memory of {host}")
        except AssertionError as error:
            pid = forensics.process_of(self.lab, host)
            raise AssertionError(f"{error}: {forensics.places(pid, self.pieces(network))}") from None

    def in_kernel(self, host: str, network: str) -> set[str]:
        return found([forensics.kernel(self.lab, host)], self.pieces(network))

    def sent(self, host: str, network: str) -> set[str]:
        told = forensics.sent(self.record, self.nodes[host])
        return found((each.SerializeToString() for each in told), self.pieces(network))

    def on_disk(self, host: str, network: str) -> set[str]:
        return found(forensics.disk(self.lab, host), self.pieces(network))


@contextmanager
def scene(tmp_path: Path) -> Iterator[Scene]:
    record = tmp_path / "record"
    record.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(_RECORDER))
        patch.setenv("SWARMNET_TEST_RECORD", str(record))
        with running(tmp_path / "logs", "--managers", "1", "--workers", "3") as lab:
            made = Scene(Swarm(lab), record)
            made.swarm.retire_soon()
            yield made


def create_services(here: Scene, option: str) -> None:
    for network in ("everywhere", "elsewhere", "passing"):
        here.network(network, option)
    here.service("all", "everywhere", "--mode global")
    here.service("others", "elsewhere", "--mode global --constraint node.hostname!=w2")
    here.service("stays", "passing", "--constraint node.hostname==w1")
    here.service("goes", "passing", "--constraint node.hostname==w2")
    for row in here.keys().values():
        here.note_pair_keys(row["ID"])
    here.swarm.ask("key rotate")
    eventually(here.at_rest, "every key has rotated once")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "option", ["", pytest.param("--opt encrypted", marks=pytest.mark.kernel)], ids=["plain", "encrypted"]
)
def test_a_worker_holds_the_keys_of_its_tasks_and_no_others(tmp_path: Path, option: str) -> None:
    with scene(tmp_path) as here:
        if option:
            check_endpoints_alone_carry_traffic_through_a_rotation(here, tmp_path)
        create_services(here, option)
        check_where_keys_are(here, encrypted=bool(option))
        if option:
            check_the_dashboard_shows_tunnels(here)
        check_a_key_goes_with_its_last_task(here)
        check_force_is_quick(here)


def check_endpoints_alone_carry_traffic_through_a_rotation(here: Scene, tmp_path: Path) -> None:
    """Connect w1 and w2 by an encrypted network while the swarm has no service and no task."""
    here.network("bare", "--opt encrypted --attachable")
    command = ["swarmnet", "run", "--network", "bare", "host", "sh", "-c", "echo up; exec sleep infinity"]
    with ExitStack() as stack:
        for host in ("w1", "w2"):
            script = 'echo $$ >/run/swarmnet/run.pid; exec "$@"'
            process = here.lab.popen(host, ["sh", "-c", script, "sh", *command], stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(here.lab.run, host, ["sh", "-c", "kill $(cat /run/swarmnet/run.pid)"])
            assert process.stdout.readline() == b"up\n"
        first, second = here.swarm.rows("ps")
        eventually(lambda: here.swarm.reaches(first, second), "the endpoints reach each other")
        here.swarm.ask("key rotate --network bare")
        eventually(here.at_rest, "the rotation has ended")
        assert here.swarm.reaches(first, second)
        w1, w2 = here.nodes["w1"], here.nodes["w2"]
        assert here.in_kernel("w2", "bare") >= {
            f"ESP key from {a} to {b}, epoch 2" for a, b in ((w1, w2), (w2, w1))
        }
        assert here.sent("w3", "bare") == set()

        backup, passphrase = tmp_path / "backup", tmp_path / "passphrase"
        passphrase.write_text(PASSPHRASE)
        here.swarm.ask(f"swarm backup {backup} --passphrase-file {passphrase}")
        state = state_in(backup)
        assert (state.table_version(types.Service), state.table_version(types.Task)) == (
            0,
            0,
        )  # never written
        assert {each.node_id for each in state.all(types.NetworkEndpoint)} == {w1, w2}
    eventually(lambda: here.keys()["bare"]["Nodes"] == "0", "both nodes have lost the key")
    here.swarm.ask("network rm bare")


def check_where_keys_are(here: Scene, *, encrypted: bool) -> None:
    assert here.sent("w2", "elsewhere") == set()
    assert here.in_memory("w2", "elsewhere") == set()
    assert here.on_disk("w2", "elsewhere") == set()
    assert here.in_kernel("w2", "elsewhere") == set()
    # The same search finds what is there, and of the epochs that are there only.
    assert {"secret of epoch 1", "secret of epoch 2"} <= here.sent("w2", "everywhere")
    assert "secret of epoch 2" in here.in_memory("w2", "everywhere")
    here.leave_memory("w2", "everywhere", "epoch 1")
    assert here.on_disk("w2", "everywhere") == set()
    w1, w2 = here.nodes["w1"], here.nodes["w2"]
    pairs = {f"ESP key from {a} to {b}, epoch 2" for a, b in ((w1, w2), (w2, w1))}
    assert (pairs <= here.in_kernel("w2", "everywhere")) is encrypted
    id_ = here.keys()["everywhere"]["ID"]
    kept = pair_keys_in(Path(run_dir(here.lab, "w2"), "epoch-pair-keys"), id_)
    assert kept.keys() == ({0, 2} if encrypted else set())
    assert not encrypted or kept[2].public != here.epoch_pair_keys[id_, 1, w2].public


def check_the_dashboard_shows_tunnels(here: Scene) -> None:
    manager = f"unix://{run_dir(here.lab, 'm1')}/manager.sock"
    asyncio.run(see_a_rotation(manager, "elsewhere", nodes=2))
    eventually(here.at_rest, "the rotation has ended")


def check_a_key_goes_with_its_last_task(here: Scene) -> None:
    assert here.in_memory("w2", "passing")
    epoch = here.epoch("passing")
    here.swarm.ask("service rm goes")
    eventually(lambda: here.keys()["passing"]["Nodes"] == "1", "its last task on w2 has ended")
    here.leave_memory("w2", "passing")
    assert here.in_kernel("w2", "passing") == set()
    assert here.on_disk("w2", "passing") == set()
    assert here.epoch("passing") == epoch  # nobody was sent away: it is rekeyed when its time comes


def check_force_is_quick(here: Scene) -> None:
    """Also in the middle of a rotation."""
    before = here.epoch("everywhere")
    here.swarm.ask("key rotate --detach --network everywhere")
    rekeyed(here, "w2", "everywhere", before + 2, "node update --availability drain --force w2")
    here.leave_memory("w2", "everywhere")
    assert here.in_kernel("w2", "everywhere") == set()
    before = here.epoch("elsewhere")
    rekeyed(here, "w3", "elsewhere", before + 1, "node rm --force w3")


def rekeyed(here: Scene, host: str, network: str, epoch: int, command: str) -> None:
    started = time.monotonic()
    here.swarm.ask(command)
    eventually(lambda: here.epoch(network) >= epoch, f"{network} has another key")
    print(f"{network} rekeyed {time.monotonic() - started:.1f} s after `{command}`")
    assert f"secret of epoch {epoch}" in here.sent("w1", network)
    assert f"secret of epoch {epoch}" not in here.sent(host, network)
