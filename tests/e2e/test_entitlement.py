"""Key entitlement: a worker has a network's keys only while it has a task on that network.

The tests search the worker's assignments, memory, disk and kernel.
"""

import asyncio
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import pytest
from tests.e2e import forensics
from tests.e2e.dashboard_tunnels import check_tunnels_during_rotation
from tests.e2e.forensics import found
from tests.e2e.labs import Swarm, run_dir
from tests.e2e.swarm_secrets import PASSPHRASE, state_in
from tests.support.epoch_pair_keys import pair_keys_in
from tests.support.waiting import eventually

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.lab import running

_RECORDER: Final = Path(__file__).with_name("recorder")
_CREATE_SERVICE: Final = "service create -q --name {name} --network {network} {where} host sleep infinity"


class Scenario:
    """A swarm of three workers: network `everywhere` is on all, `elsewhere` on w1 and w3, `passing` on w1,
    w2.
    """

    def __init__(self, swarm: Swarm, record: Path) -> None:
        self.swarm, self.lab, self.record = swarm, swarm.lab, record
        self.nodes = {row["Hostname"]: row["ID"] for row in swarm.rows("node ls")}
        workers = ("w1", "w2", "w3")
        self.pair_keys = {self.nodes[each]: forensics.pair_key(self.lab, each) for each in workers}
        self.epoch_pair_keys: dict[tuple[str, int, str], PairKey] = {}

    def network(self, name: str, option: str) -> None:
        self.swarm.ask(f"network create --driver overlay {option} {name}")

    def service(self, name: str, network: str, where: str) -> None:
        self.swarm.ask(_CREATE_SERVICE.format(name=name, network=network, where=where))

    def keys(self) -> Mapping[str, Mapping[str, str]]:
        """Return the rows of `key ls` by name."""
        return {row["Name"]: row for row in self.swarm.rows("key ls")}

    def epoch(self, network: str) -> int:
        return int(self.keys()[network]["Epoch"])

    def is_stable(self) -> bool:
        return all(row["Phase"] == "stable" for row in self.keys().values())

    def pieces(self, network: str) -> forensics.Pieces:
        id_ = self.keys()[network]["ID"]
        self.save_pair_keys(id_)
        return forensics.collect_keys(self.record, self.pair_keys, self.epoch_pair_keys).pieces(id_)

    def save_pair_keys(self, network_id: str) -> None:
        """Copy the pair keys of the live epochs before the workers erase them."""
        for host in ("w1", "w2", "w3"):
            for epoch, key in pair_keys_in(
                Path(run_dir(self.lab, host), "epoch-pair-keys"), network_id
            ).items():
                self.epoch_pair_keys.setdefault((network_id, epoch, self.nodes[host]), key)

    def in_memory(self, host: str, network: str) -> set[str]:
        return found(forensics.memory(forensics.daemon_pid(self.lab, host)), self.pieces(network))

    def wait_until_erased(self, host: str, network: str, epoch: str = "") -> None:
        """Wait until the host's memory holds no key of the network, or none of `epoch` if given."""

        def is_erased() -> bool:
            return not any(key.endswith(epoch) for key in self.in_memory(host, network))

        try:
            eventually(is_erased, f"the keys are erased from the memory of {host}")
        except AssertionError as error:
            pid = forensics.daemon_pid(self.lab, host)
            raise AssertionError(f"{error}: {forensics.locate_keys(pid, self.pieces(network))}") from None

    def in_kernel(self, host: str, network: str) -> set[str]:
        return found([forensics.kernel(self.lab, host)], self.pieces(network))

    def sent(self, host: str, network: str) -> set[str]:
        assignments = forensics.sent(self.record, self.nodes[host])
        return found((each.SerializeToString() for each in assignments), self.pieces(network))

    def on_disk(self, host: str, network: str) -> set[str]:
        return found(forensics.disk(self.lab, host), self.pieces(network))


@contextmanager
def scenario(tmp_path: Path) -> Iterator[Scenario]:
    record = tmp_path / "record"
    record.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(_RECORDER))
        patch.setenv("SWARMNET_TEST_RECORD", str(record))
        with running(managers=1, workers=3, logs=tmp_path / "logs") as lab:
            made = Scenario(Swarm(lab), record)
            made.swarm.shorten_retire_grace()
            yield made


def create_services(env: Scenario, option: str) -> None:
    for network in ("everywhere", "elsewhere", "passing"):
        env.network(network, option)
    env.service("all", "everywhere", "--mode global")
    env.service("others", "elsewhere", "--mode global --constraint node.hostname!=w2")
    env.service("stays", "passing", "--constraint node.hostname==w1")
    env.service("goes", "passing", "--constraint node.hostname==w2")
    for row in env.keys().values():
        env.save_pair_keys(row["ID"])
    env.swarm.ask("key rotate")
    eventually(env.is_stable, "every key has rotated once")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "option", ["", pytest.param("--opt encrypted", marks=pytest.mark.kernel)], ids=["plain", "encrypted"]
)
def test_a_worker_holds_the_keys_of_its_tasks_and_no_others(tmp_path: Path, option: str) -> None:
    with scenario(tmp_path) as env:
        if option:
            check_endpoints_alone_carry_traffic_through_a_rotation(env, tmp_path)
        create_services(env, option)
        check_key_locations(env, encrypted=bool(option))
        if option:
            check_the_dashboard_shows_tunnels(env)
        check_key_is_erased_after_last_task(env)
        check_forced_eviction_rekeys(env)


def check_endpoints_alone_carry_traffic_through_a_rotation(env: Scenario, tmp_path: Path) -> None:
    """Connect w1 and w2 by an encrypted network while the swarm has no service and no task."""
    env.network("bare", "--opt encrypted --attachable")
    command = ["swarmnet", "run", "--network", "bare", "host", "sh", "-c", "echo up; exec sleep infinity"]
    with ExitStack() as stack:
        for host in ("w1", "w2"):
            script = 'echo $$ >/run/swarmnet/run.pid; exec "$@"'
            process = env.lab.popen(host, ["sh", "-c", script, "sh", *command], stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(env.lab.run, host, ["sh", "-c", "kill $(cat /run/swarmnet/run.pid)"])
            assert process.stdout.readline() == b"up\n"
        first, second = env.swarm.rows("ps")
        eventually(lambda: env.swarm.reaches(first, second), "the endpoints reach each other")
        env.swarm.ask("key rotate --network bare")
        eventually(env.is_stable, "the rotation has ended")
        assert env.swarm.reaches(first, second)
        w1, w2 = env.nodes["w1"], env.nodes["w2"]
        assert env.in_kernel("w2", "bare") >= {
            f"ESP key from {a} to {b}, epoch 2" for a, b in ((w1, w2), (w2, w1))
        }
        assert env.sent("w3", "bare") == set()

        backup, passphrase = tmp_path / "backup", tmp_path / "passphrase"
        passphrase.write_text(PASSPHRASE)
        env.swarm.ask(f"swarm backup {backup} --passphrase-file {passphrase}")
        state = state_in(backup)
        assert (state.table_version(types.Service), state.table_version(types.Task)) == (
            0,
            0,
        )  # never written
        assert {each.node_id for each in state.all(types.NetworkEndpoint)} == {w1, w2}
    eventually(lambda: env.keys()["bare"]["Nodes"] == "0", "both nodes have lost the key")
    env.swarm.ask("network rm bare")


def check_key_locations(env: Scenario, *, encrypted: bool) -> None:
    assert env.sent("w2", "elsewhere") == set()
    assert env.in_memory("w2", "elsewhere") == set()
    assert env.on_disk("w2", "elsewhere") == set()
    assert env.in_kernel("w2", "elsewhere") == set()
    # Positive control: the same search finds the keys that should be there, and only live epochs.
    assert {"secret of epoch 1", "secret of epoch 2"} <= env.sent("w2", "everywhere")
    assert "secret of epoch 2" in env.in_memory("w2", "everywhere")
    env.wait_until_erased("w2", "everywhere", "epoch 1")
    assert env.on_disk("w2", "everywhere") == set()
    w1, w2 = env.nodes["w1"], env.nodes["w2"]
    pairs = {f"ESP key from {a} to {b}, epoch 2" for a, b in ((w1, w2), (w2, w1))}
    assert (pairs <= env.in_kernel("w2", "everywhere")) is encrypted
    id_ = env.keys()["everywhere"]["ID"]
    kept = pair_keys_in(Path(run_dir(env.lab, "w2"), "epoch-pair-keys"), id_)
    assert kept.keys() == ({0, 2} if encrypted else set())
    assert not encrypted or kept[2].public != env.epoch_pair_keys[id_, 1, w2].public


def check_the_dashboard_shows_tunnels(env: Scenario) -> None:
    manager = f"unix://{run_dir(env.lab, 'm1')}/manager.sock"
    asyncio.run(check_tunnels_during_rotation(manager, "elsewhere", nodes=2))
    eventually(env.is_stable, "the rotation has ended")


def check_key_is_erased_after_last_task(env: Scenario) -> None:
    assert env.in_memory("w2", "passing")
    epoch = env.epoch("passing")
    env.swarm.ask("service rm goes")
    eventually(lambda: env.keys()["passing"]["Nodes"] == "1", "its last task on w2 has ended")
    env.wait_until_erased("w2", "passing")
    assert env.in_kernel("w2", "passing") == set()
    assert env.on_disk("w2", "passing") == set()
    assert env.epoch("passing") == epoch  # no node was evicted, so the key rotates on schedule


def check_forced_eviction_rekeys(env: Scenario) -> None:
    """Check that a forced drain or removal rekeys the node's networks, even during a rotation."""
    before = env.epoch("everywhere")
    env.swarm.ask("key rotate --detach --network everywhere")
    check_rekeyed(env, "w2", "everywhere", before + 2, "node update --availability drain --force w2")
    env.wait_until_erased("w2", "everywhere")
    assert env.in_kernel("w2", "everywhere") == set()
    before = env.epoch("elsewhere")
    check_rekeyed(env, "w3", "elsewhere", before + 1, "node rm --force w3")


def check_rekeyed(env: Scenario, host: str, network: str, epoch: int, command: str) -> None:
    started = time.monotonic()
    env.swarm.ask(command)
    eventually(lambda: env.epoch(network) >= epoch, f"{network} has another key")
    print(f"{network} rekeyed {time.monotonic() - started:.1f} s after `{command}`")
    assert f"secret of epoch {epoch}" in env.sent("w1", network)
    assert f"secret of epoch {epoch}" not in env.sent(host, network)
