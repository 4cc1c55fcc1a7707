"""What docs/security.md says that each stolen thing gives away, held against a real swarm's.

Each row of its table is one thing, with the name of its scene here. A cell is what of the swarm's secrets is
found in that thing, opened with all that is in it.
"""

from __future__ import annotations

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
from tests.e2e.island import Host, Island, eventually, island
from tests.e2e.secrets_of import PASSPHRASE, content_of, kek_of, state_of
from tests.e2e.test_autolock import locks, turned, unlock_key_in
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
    """Of the page's table, by what is stolen."""
    lines = [
        [cell.strip() for cell in line.strip("| \n").split("|")] for line in PAGE.read_text().splitlines()
    ]
    start = lines.index(list(HEAD)) + 2
    end = next(at for at in range(start, len(lines)) if len(lines[at]) != len(HEAD))
    return {row[0]: tuple(row[1:]) for row in lines[start:end]}


@dataclass(frozen=True)
class Secrets:
    """Of a swarm with a task on the network `front` and none on `back`. Any piece of one counts."""

    gossip: bytes
    networks: Mapping[str, bytes]
    services: Mapping[str, bytes]
    own: Mapping[str, bytes]
    pair_key: bytes
    paired: bool
    """Whether the keys of ESP and of gossip are made of that, too."""

    def told_by(self, stolen: Blocks) -> tuple[str, ...]:
        """The cells of its row."""
        all_ = {
            self.gossip,
            *self.networks.values(),
            *self.services.values(),
            *self.own.values(),
            self.pair_key,
        }
        there: set[bytes] = set()
        for block in stolen:
            there |= {each for each in all_ - there if _is_in(each, block)}
        heard = self.pair_key in there or not self.paired
        networks = _cell(self.networks, there)
        return (
            networks,
            networks if heard else "no",
            "its own" if heard and self.gossip in there else "no",
            _cell(self.services, there),
            _cell(self.own, there),
        )


def _is_in(secret: bytes, block: bytes) -> bool:
    return any(secret[at : at + PIECE] in block for at in range(0, len(secret) - PIECE + 1, PIECE))


def _cell(secrets: Mapping[str, bytes], there: set[bytes]) -> str:
    names = {name for name, secret in secrets.items() if secret in there}
    if not names:
        return "no"
    return "yes" if names == secrets.keys() else "its own" if names == {"front"} else f"only {names}"


def secrets_in(state: State, pair_key: bytes) -> Secrets:
    scopes = {each.meta.id: dict(each.secrets) for each in state.all(store.ScopeSecrets) if each.secrets}
    names = {each.meta.id: each.name for each in state.all(types.Network)}
    (own,) = state.all(store.ClusterSecrets)
    line = own.root_key_pem.splitlines()[2]  # the one before is alike in all keys, and half of it is public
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
            epoch.derivation == types.KEY_DERIVATION_PAIRS and not epoch.unpaired
            for scope in state.all(types.KeyScope)
            for epoch in scope.epochs
        ),
    )


@contextmanager
def recording(place: Island, file: Path) -> Iterator[None]:
    """All that is sent on the island, until the block ends."""
    command = place.inside([sys.executable, "-c", _RECORDER, str(file)])
    with subprocess.Popen(command, stdout=subprocess.PIPE) as recorder:
        assert recorder.stdout is not None
        try:
            assert recorder.stdout.readline() == b"on\n"
            yield
        finally:
            recorder.kill()


class Scene:
    """Two managers and a worker; the second manager and the worker joined with tokens."""

    def __init__(self, place: Island, folder: Path) -> None:
        self.place, self.folder = place, folder
        self.unlock_key: str | None = None
        self.first = place.host("manager")
        self.first.ok("swarm", "init")
        self.second = place.joined("manager", self.first)
        self.worker = place.joined("worker", self.first)
        for name in ("front", "back"):
            (folder / name).write_bytes(os.urandom(64).hex().encode())
            self.first.ok("network", "create", "--driver", "overlay", name)
            self.first.ok("secret", "create", name, str(folder / name))
        self.first.ok("service", "create", "-q", "--name", "web", "--network", "front", "--secret", "front",
                      "host", "sleep", "infinity")  # fmt: skip
        pair_key = self.worker.run_dir / "pair.key"
        self.secrets = secrets_in(state_of(self.first, folder), pair_key.read_bytes()[:PAIR_KEY_BYTES])

    def client(self, name: str, *options: str) -> Path:
        """The files of a new one."""
        self.first.ok("swarm", "credentials", "create", "--name", name, *options, str(self.folder / name))
        return self.folder / name

    def afar(self, *command: str) -> bytes:
        """What it prints, on a host that has nothing but what it is given."""
        done = subprocess.run(self.place.inside([*command]), capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout


def disk(host: Host, unlock_key: str = "") -> Iterator[bytes]:
    """All files, also opened with the keys among them."""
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


def running_worker(scene: Scene) -> Iterator[bytes]:
    yield from memory(scene.worker)
    yield (scene.worker.run_dir / "pair.key").read_bytes()
    (task,) = taskdir.directories(scene.worker.folder / "state")
    yield Path(f"/proc/{task.status().init}/root/run/secrets/front").read_bytes()


def backup(scene: Scene, *, opened: bool) -> Iterator[bytes]:
    file = scene.folder / f"{scene.first.address}.backup"
    yield content_of(file) if opened else file.read_bytes()


def with_certificate(scene: Scene) -> Iterator[bytes]:
    """A backup, with a passphrase of the thief's."""
    files, file, passphrase = scene.client("alice"), scene.folder / "alices", scene.folder / "alices-word"
    passphrase.write_text(PASSPHRASE)
    command = ("swarm", "backup", str(file), "--passphrase-file", str(passphrase))
    environment = [
        f"SWARMNET_{name}={files}/{pem}.pem"
        for name, pem in (("CACERT", "ca"), ("CERT", "cert"), ("KEY", "key"))
    ]
    swarmnet = str(Path(sys.executable).with_name("swarmnet"))
    scene.afar("env", *environment, f"SWARMNET_HOST={scene.first.address}:2377", swarmnet, *command)
    yield content_of(file)


def with_reading_certificate(scene: Scene) -> Iterator[bytes]:
    files = scene.client("graphs", "--read-only")
    refs = ["front", "back", "web", *scene.first.ok("node", "ls", "-q").split()]
    told = scene.afar(
        sys.executable, "-m", "tests.e2e.readable", str(files), f"{scene.first.address}:2377", *refs
    )
    assert b"sleep" not in told
    assert told.count(b"front") > 3
    yield told


def sent(scene: Scene) -> Iterator[bytes]:
    recorded = (scene.folder / "recording").read_bytes()
    assert b"swarmnet-manager" in recorded  # whom a joining node asks for, which TLS tells everybody
    yield recorded


def locked(scene: Scene, *, key: bool) -> Iterator[bytes]:
    """The second manager's disk, once nothing is left there of what it had before."""
    if scene.unlock_key is None:
        scene.unlock_key = unlock_key_in(scene.first.ok("swarm", "update", "--autolock"))
        eventually(lambda: locks(scene.first) == ["current"] * 2)
        eventually(partial(turned, scene.second, scene.unlock_key))
    yield from disk(scene.second, scene.unlock_key if key else "")


def unlock_key(scene: Scene) -> Iterator[bytes]:
    assert scene.unlock_key is not None
    yield scene.unlock_key.encode()
    yield parse_unlock_key(scene.unlock_key).reveal()


SCENES: Final[Mapping[str, Callable[[Scene], Blocks]]] = {
    "a worker's disk, while that worker runs": lambda scene: disk(scene.worker),
    "a worker's disk, while that worker is down": running_worker,  # the thief runs it
    "a running worker, or root on a task's host": running_worker,
    "a manager's disk": lambda scene: disk(scene.second),
    "a running manager": lambda scene: memory(scene.first),
    "a backup": partial(backup, opened=False),
    "a backup and its passphrase": partial(backup, opened=True),
    "a backup, its passphrase and a worker's disk": lambda scene: chain(
        backup(scene, opened=True), disk(scene.worker)
    ),
    "a worker's join token": running_worker,
    "a manager's join token": lambda scene: disk(scene.second),
    "an operator's certificate": with_certificate,
    "a read-only certificate": with_reading_certificate,
    "captured control traffic": sent,
    "an autolocked manager's disk": partial(locked, key=False),
    "an autolocked manager's disk and the unlock key": partial(locked, key=True),
    "an unlock key": unlock_key,
}
"""In this order: the last ones lock the swarm."""


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mapping[str, tuple[str, ...]]]:
    """In each thing."""
    folder = tmp_path_factory.mktemp("thief")
    with island(tmp_path_factory.mktemp("stolen")) as place, recording(place, folder / "recording"):
        scene = Scene(place, folder)
        yield {name: scene.secrets.told_by(steal(scene)) for name, steal in SCENES.items()}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("stolen", rows())
def test_a_stolen_thing_gives_away_what_the_page_says(
    stolen: str, found: Mapping[str, tuple[str, ...]]
) -> None:
    assert stolen in SCENES, "a row without a scene says what nobody has tried"
    assert dict(zip(HEAD[1:], found[stolen], strict=True)) == dict(zip(HEAD[1:], rows()[stolen], strict=True))


def test_the_page_has_a_row_for_each_scene() -> None:
    assert rows().keys() == SCENES.keys()
