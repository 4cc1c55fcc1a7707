"""Check the table in docs/security.md that lists what each stolen item reveals.

Each row has an entry in STOLEN_ITEMS that takes the item from a real swarm and decrypts it with any keys it
contains. Each cell states which of the swarm's secrets are then found.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import pytest
from tests.e2e import forensics
from tests.e2e.sites import Host, Site, eventually, new_site
from tests.e2e.swarm_secrets import PASSPHRASE, content_of, kek_of, state_of
from tests.e2e.test_autolock import has_rotated_kek, locks, unlock_key_in
from tests.unit.raft_opened import files_of, keys_in, opened
from tests.unit.searched import files_under

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmLocked
from swarmnet.core.identity.unlock_key import parse_unlock_key
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES
from swarmnet.core.store.state import State
from swarmnet.worker.orchestrator.process import taskdir

PAGE: Final = Path(__file__).parents[2] / "docs/security.md"
HEAD: Final = ("Stolen", "Network secrets", "Task traffic", "Gossip", "Service secrets", "Cluster keys")
PIECE: Final = 16
_RECORDER: Final = """
import socket, sys
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
wire.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)
print("on", flush=True)
with open(sys.argv[1], "wb", buffering=0) as file:
    while True:
        file.write(wire.recv(1 << 17))
"""

Blocks = Iterable[bytes]


def rows() -> dict[str, tuple[str, ...]]:
    """Return the cells of each table row, by stolen item."""
    lines = [
        [cell.strip() for cell in line.strip("| \n").split("|")] for line in PAGE.read_text().splitlines()
    ]
    start = lines.index(list(HEAD)) + 2
    end = next(at for at in range(start, len(lines)) if len(lines[at]) != len(HEAD))
    return {item: tuple(row[1:]) for row in lines[start:end] for item in row[0].split("; ")}


@dataclass(frozen=True)
class Secrets:
    """The secrets of a swarm with a task on network `front` and none on `back`. Any piece is a leak."""

    gossip: bytes
    networks: Mapping[str, bytes]
    services: Mapping[str, bytes]
    own: Mapping[str, bytes]
    pair_key: bytes
    paired: bool
    """True if ESP and gossip keys also depend on the pair key."""

    def revealed_by(self, stolen: Blocks) -> tuple[str, ...]:
        """Return the table cells for the secrets found in `stolen`."""
        all_ = {
            self.gossip,
            *self.networks.values(),
            *self.services.values(),
            *self.own.values(),
            self.pair_key,
        }
        leaked: set[bytes] = set()
        for block in stolen:
            leaked |= {each for each in all_ - leaked if _is_in(each, block)}
        can_decrypt = self.pair_key in leaked or not self.paired
        networks = _cell(self.networks, leaked)
        return (
            networks,
            networks if can_decrypt else "no",
            "its own" if can_decrypt and self.gossip in leaked else "no",
            _cell(self.services, leaked),
            _cell(self.own, leaked),
        )


def _is_in(secret: bytes, block: bytes) -> bool:
    return any(secret[at : at + PIECE] in block for at in range(0, len(secret) - PIECE + 1, PIECE))


def _cell(secrets: Mapping[str, bytes], leaked: set[bytes]) -> str:
    names = {name for name, secret in secrets.items() if secret in leaked}
    if not names:
        return "no"
    return "yes" if names == secrets.keys() else "its own" if names == {"front"} else f"only {names}"


def secrets_in(state: State, pair_key: bytes) -> Secrets:
    scopes = {each.meta.id: dict(each.secrets) for each in state.all(store.ScopeSecrets) if each.secrets}
    names = {each.meta.id: each.name for each in state.all(types.Network)}
    (own,) = state.all(store.ClusterSecrets)
    line = own.root_key_pem.splitlines()[2]  # line 1 is mostly a fixed header; half of line 2 is public
    return Secrets(
        gossip=scopes[GOSSIP_SCOPE][max(scopes[GOSSIP_SCOPE])],
        networks={names[id_]: epochs[max(epochs)] for id_, epochs in scopes.items() if id_ in names},
        services={
            secret.name: data.data
            for secret in state.all(types.Secret)
            if (data := state.get(store.SecretData, secret.meta.id)) is not None
        },
        own={
            "root": line[:24],
            "endpoints": own.endpoint_private_key,
            "worker's token": own.worker_token_secret,
            "manager's token": own.manager_token_secret,
        },
        pair_key=pair_key,
        paired=all(
            epoch.derivation == types.KEY_DERIVATION_PAIRS
            for scope in state.all(types.KeyScope)
            for epoch in scope.epochs
        ),
    )


@contextmanager
def recording(site: Site, file: Path) -> Iterator[None]:
    """Capture all packets in the network namespace to `file` while the context is open."""
    command = site.inside([sys.executable, "-c", _RECORDER, str(file)])
    with subprocess.Popen(command, stdout=subprocess.PIPE) as recorder:
        assert recorder.stdout is not None
        try:
            assert recorder.stdout.readline() == b"on\n"
            yield
        finally:
            recorder.kill()


class Scenario:
    """A swarm of two managers and a worker. The second manager and the worker joined with tokens."""

    def __init__(self, site: Site, folder: Path) -> None:
        self.site, self.folder = site, folder
        self.unlock_key: str | None = None
        self.first = site.host("manager")
        self.first.ok("swarm", "init")
        self.second = site.joined("manager", self.first)
        self.worker = site.joined("worker", self.first)
        for name in ("front", "back"):
            (folder / name).write_bytes(os.urandom(64).hex().encode())
            self.first.ok("network", "create", "--driver", "overlay", name)
            self.first.ok("secret", "create", name, str(folder / name))
        self.first.ok("service", "create", "-q", "--name", "web", "--network", "front", "--secret", "front",
                      "host", "sleep", "infinity")  # fmt: skip
        pair_key = self.worker.run_dir / "pair.key"
        self.secrets = secrets_in(state_of(self.first, folder), pair_key.read_bytes()[:PAIR_KEY_BYTES])

    def client(self, name: str, *options: str) -> Path:
        """Create client credentials and return their directory."""
        self.first.ok("swarm", "credentials", "create", "--name", name, *options, str(self.folder / name))
        return self.folder / name

    def run_remote(self, *command: str) -> bytes:
        """Run a command as a remote client would, and return its output."""
        done = subprocess.run(self.site.inside([*command]), capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout


def disk(host: Host, unlock_key: str = "") -> Iterator[bytes]:
    """Yield the host's state files and log, and a manager's Raft data decrypted with the keys on disk."""
    for file in (*files_under(host.folder / "state"), host.folder / "log"):
        yield file.read_bytes()
    if host.kind == "manager":
        directory = host.folder / "state/raft"
        try:
            yield opened(files_of(directory), keys_in(directory, kek_of(host, unlock_key)))
        except SwarmLocked:
            return


def memory(host: Host) -> Iterator[bytes]:
    assert host.process is not None
    yield from disk(host)
    yield from forensics.memory(host.process.pid)


def running_worker(scenario: Scenario) -> Iterator[bytes]:
    yield from memory(scenario.worker)
    yield (scenario.worker.run_dir / "pair.key").read_bytes()
    (task,) = taskdir.directories(scenario.worker.folder / "state")
    yield Path(f"/proc/{task.status().init}/root/run/secrets/front").read_bytes()


def backup(scenario: Scenario, *, opened: bool) -> Iterator[bytes]:
    file = scenario.folder / f"{scenario.first.address}.backup"
    yield content_of(file) if opened else file.read_bytes()


def with_certificate(scenario: Scenario) -> Iterator[bytes]:
    """Yield a backup made with a stolen operator certificate and decrypted with the thief's passphrase."""
    files, file, passphrase = (
        scenario.client("alice"),
        scenario.folder / "alices",
        scenario.folder / "alices-word",
    )
    passphrase.write_text(PASSPHRASE)
    command = ("swarm", "backup", str(file), "--passphrase-file", str(passphrase))
    environment = [
        f"SWARMNET_{name}={files}/{pem}.pem"
        for name, pem in (("CACERT", "ca"), ("CERT", "cert"), ("KEY", "key"))
    ]
    swarmnet = str(Path(sys.executable).with_name("swarmnet"))
    scenario.run_remote(
        "env", *environment, f"SWARMNET_HOST={scenario.first.address}:2377", swarmnet, *command
    )
    yield content_of(file)


def with_reading_certificate(scenario: Scenario) -> Iterator[bytes]:
    files = scenario.client("graphs", "--read-only")
    refs = ["front", "back", "web", *scenario.first.ok("node", "ls", "-q").split()]
    responses = scenario.run_remote(
        sys.executable, "-m", "tests.e2e.readable", str(files), f"{scenario.first.address}:2377", *refs
    )
    assert b"sleep" not in responses
    assert responses.count(b"front") > 3
    yield responses


def captured_traffic(scenario: Scenario) -> Iterator[bytes]:
    recorded = (scenario.folder / "recording").read_bytes()
    assert b"swarmnet-manager" in recorded  # the TLS server name is sent in plaintext
    yield recorded


def locked(scenario: Scenario, *, key: bool) -> Iterator[bytes]:
    """Enable autolock, wait until the old key is erased, and yield the second manager's disk."""
    if scenario.unlock_key is None:
        scenario.unlock_key = unlock_key_in(scenario.first.ok("swarm", "update", "--autolock"))
        eventually(lambda: locks(scenario.first) == ["current"] * 2)
        eventually(partial(has_rotated_kek, scenario.second, scenario.unlock_key))
    yield from disk(scenario.second, scenario.unlock_key if key else "")


def unlock_key(scenario: Scenario) -> Iterator[bytes]:
    assert scenario.unlock_key is not None
    yield scenario.unlock_key.encode()
    yield parse_unlock_key(scenario.unlock_key).reveal()


STOLEN_ITEMS: Final[Mapping[str, Callable[[Scenario], Blocks]]] = {
    "a worker's disk, while that worker runs": lambda scenario: disk(scenario.worker),
    "a worker's disk, while that worker is down": running_worker,  # the thief starts it
    "a running worker, or root on a task's host": running_worker,
    "a manager's disk": lambda scenario: disk(scenario.second),
    "a running manager": lambda scenario: memory(scenario.first),
    "a backup": partial(backup, opened=False),
    "a backup and its passphrase": partial(backup, opened=True),
    "a backup, its passphrase and a worker's disk": lambda scenario: chain(
        backup(scenario, opened=True), disk(scenario.worker)
    ),
    "a worker's join token": running_worker,
    "a manager's join token": lambda scenario: disk(scenario.second),
    "an operator's certificate": with_certificate,
    "a read-only certificate": with_reading_certificate,
    "captured control traffic": captured_traffic,
    "an autolocked manager's disk": partial(locked, key=False),
    "an autolocked manager's disk and the unlock key": partial(locked, key=True),
    "an unlock key": unlock_key,
}
"""The order matters: the last entries enable autolock."""


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mapping[str, tuple[str, ...]]]:
    """The table cells observed for each stolen item."""
    folder = tmp_path_factory.mktemp("thief")
    with new_site(tmp_path_factory.mktemp("stolen")) as site, recording(site, folder / "recording"):
        scenario = Scenario(site, folder)
        yield {name: scenario.secrets.revealed_by(steal(scenario)) for name, steal in STOLEN_ITEMS.items()}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("stolen", rows())
def test_stolen_item_reveals_only_documented_secrets(
    stolen: str, found: Mapping[str, tuple[str, ...]]
) -> None:
    assert stolen in STOLEN_ITEMS, "this table row is not tested"
    assert dict(zip(HEAD[1:], found[stolen], strict=True)) == dict(zip(HEAD[1:], rows()[stolen], strict=True))


def test_table_has_row_for_each_stolen_item() -> None:
    assert rows().keys() == STOLEN_ITEMS.keys()
