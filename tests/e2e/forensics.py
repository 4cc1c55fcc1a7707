"""Search for keys in a process's memory, on a host's disk, in its kernel and in recorded assignments."""

import errno
import os
import re
import struct
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from io import FileIO
from itertools import permutations
from pathlib import Path
from typing import Final

from tests.e2e.labs import run_dir

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key, gossip_pair_key
from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.lab import Lab

PIECE_BYTES: Final = 16
"""The size of the aligned pieces of a key. A key counts as found if any one piece is found."""
_MAPPING: Final = re.compile(r"([0-9a-f]+)-([0-9a-f]+) rw\S+ \S+ \S+ \d+ *(.*)")
_PAGE_BYTES: Final = 4096
_WORD_BYTES: Final = 8
_ZEROS: Final = bytes(_PAGE_BYTES)

Pieces = Mapping[str, tuple[bytes, ...]]
"""The pieces of each key, by a description of the key."""


@dataclass(frozen=True)
class KeyMaterial:
    """All key material of a swarm: epoch secrets by (scope, epoch), and the workers' private pair keys."""

    secrets: Mapping[tuple[str, int], bytes]
    nodes: tuple[str, ...]
    pair_keys: Mapping[str, PairKey] = field(default_factory=dict)
    epoch_pair_keys: Mapping[tuple[str, int, str], PairKey] = field(default_factory=dict)
    """Pair keys by (scope, epoch, node)."""

    def pieces(self, scope: str) -> Pieces:
        """Return the pieces of every secret of `scope` and of every key that a node can derive from them."""
        pieces: dict[str, tuple[bytes, ...]] = {}
        for (of, epoch), secret in self.secrets.items():
            if of == scope:
                pieces[f"secret of epoch {epoch}"] = _split(secret)
                pieces |= self._derived(EpochSecret(of, epoch, SecretBytes(secret)))
        return pieces

    def _derived(self, secret: EpochSecret) -> Iterator[tuple[str, tuple[bytes, ...]]]:
        for sender, receiver in permutations(self.nodes, 2):
            direction = f"from {sender} to {receiver}, epoch {secret.epoch}"
            yield (
                f"ESP key without pair secret {direction}",
                _split(esp_key(secret, sender, receiver).reveal()),
            )
            if {sender, receiver} <= self.pair_keys.keys():
                shared = self.pair_keys[sender].secret_with(self.pair_keys[receiver].public)
                yield (
                    f"ESP key of boot keys {direction}",
                    _split(esp_key(secret, sender, receiver, shared).reveal()),
                )
                gossiped = gossip_pair_key(secret, sender, receiver, shared)
                yield f"gossip key {direction}", _split(gossiped.reveal())
            own, other = (
                self.epoch_pair_keys.get((secret.scope, secret.epoch, n)) for n in (sender, receiver)
            )
            if own is not None and other is not None:
                key = esp_key(secret, sender, receiver, own.secret_with(other.public))
                yield f"ESP key {direction}", _split(key.reveal())


def _split(key: bytes) -> tuple[bytes, ...]:
    return tuple(key[at : at + PIECE_BYTES] for at in range(0, len(key) - PIECE_BYTES + 1, PIECE_BYTES))


def pair_key(lab: Lab, host: str) -> PairKey:
    """Return the worker's boot key."""
    file = Path(run_dir(lab, host), "pair.key")
    return PairKey(SecretBytes(file.read_bytes()[:PAIR_KEY_BYTES]))


def collect_keys(
    record: Path, pair_keys: Mapping[str, PairKey], epoch_pair_keys: Mapping[tuple[str, int, str], PairKey]
) -> KeyMaterial:
    """Collect the epoch secrets from the recorded assignments of all nodes."""
    nodes = tuple(sorted(file.name for file in record.iterdir()))
    secrets = {
        (scope.scope, epoch.number): epoch.secret
        for node in nodes
        for assignment in sent(record, node)
        for scope in assignment.keys
        for epoch in scope.epochs
    }
    return KeyMaterial(secrets, nodes, pair_keys, epoch_pair_keys)


def sent(record: Path, node: str) -> list[dispatcher.Assignment]:
    """Return every assignment that was sent to `node`."""
    raw, assignments, at = (record / node).read_bytes(), [], 0
    while at + 4 <= len(raw):
        (length,) = struct.unpack_from("!I", raw, at)
        assignments.append(dispatcher.Assignment.FromString(raw[at + 4 : at + 4 + length]))
        at += 4 + length
    return assignments


def found(blocks: Iterable[bytes], pieces: Pieces) -> set[str]:
    """Return the descriptions of the keys of which at least one piece occurs in `blocks`.

    A piece at any offset contains an aligned word of the block, so one pass over the words finds all
    candidates.
    """
    by_word: dict[int, set[tuple[str, bytes]]] = defaultdict(set)
    for name, parts in pieces.items():
        for part in parts:
            for at in range(len(part) - _WORD_BYTES + 1):
                by_word[int.from_bytes(part[at : at + _WORD_BYTES], sys.byteorder)].add((name, part))
    matches: set[str] = set()
    for block in blocks:
        words = memoryview(block)[: len(block) // _WORD_BYTES * _WORD_BYTES].cast("Q")
        candidates = {each for word in set(by_word).intersection(words) for each in by_word[word]}
        matches |= {name for name, part in candidates if part in block}
    return matches


def memory(pid: int) -> Iterator[bytes]:
    """Yield the writable memory of a process without its zero pages, like a core dump."""
    return (_without_zeros(block) for _, _, block in _mappings(pid))


def _mappings(pid: int) -> Iterator[tuple[str, int, bytes]]:
    """Yield the name, address and content of each writable mapping of a process."""
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as file:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            if mapping := _MAPPING.match(line):
                start, end = int(mapping[1], 16), int(mapping[2], 16)
                yield mapping[3] or "anonymous", start, _read(file, start, end)


def _read(file: FileIO, start: int, end: int) -> bytes:
    """Read a range of process memory. Pages that were unmapped in the meantime read as zeros."""
    file.seek(start)
    try:
        block = file.read(end - start)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    else:
        assert block, "cannot read memory: the process has exited"
        if len(block) == end - start:
            return block
    if end - start == _PAGE_BYTES:
        return _ZEROS
    middle = start + (end - start) // _PAGE_BYTES // 2 * _PAGE_BYTES
    return _read(file, start, middle) + _read(file, middle, end)


def locate_keys(pid: int, pieces: Pieces) -> list[str]:
    """Describe the first occurrence of each piece in each memory mapping, to help debug a failure."""
    return [
        f"{key} in {name}, {start:#x} + {block.find(part):#x}"
        for name, start, block in _mappings(pid)
        for key, parts in pieces.items()
        for part in parts
        if part in block
    ]


def _without_zeros(block: bytes) -> bytes:
    """Remove zero pages. Most of a stack or heap is never written, and no key contains a zero page."""
    pages = (block[at : at + _PAGE_BYTES] for at in range(0, len(block), _PAGE_BYTES))
    return b"".join(page for page in pages if page != _ZEROS)


def daemon_pid(lab: Lab, host: str) -> int:
    """Return the PID of the host's daemon as seen from outside the lab's PID namespace."""
    inside = (lab.folder / "pids" / host).read_text().strip()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            same = os.stat(process / "ns" / "pid").st_ino == lab.process_namespace
            numbers = re.search(r"^NSpid:\s+(.*)$", (process / "status").read_text(), re.MULTILINE)
        except OSError:
            continue  # the process exited or belongs to another user
        if same and numbers is not None and numbers[1].split()[-1] == inside:
            return int(process.name)
    raise AssertionError(f"the daemon of {host} is not running")


def disk(lab: Lab, host: str) -> Iterator[bytes]:
    """Yield the content of every file in the host's state directory, and of its daemon's log."""
    state = Path(f"{lab.root()}/proc/{lab.host(host).pid}/root{STATE_DIR}")
    files = [file for file in state.rglob("*") if file.is_file()]
    assert files, f"{host} has no state"
    for file in (*files, lab.logs / f"{host}.log"):
        yield file.read_bytes()


def kernel(lab: Lab, host: str) -> bytes:
    """Return the raw keys of the SAs in the host's kernel."""
    shown = lab.run(host, ["ip", "xfrm", "state"])
    assert shown.returncode == 0, shown.stderr
    return b"\n".join(bytes.fromhex(key) for key in re.findall(r"aead \S+ 0x([0-9a-f]+)", shown.stdout))
