"""Collect the secrets of a swarm and its managers, so that tests can search for leaks."""

import io
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.serialization import load_pem_private_key
from tests.e2e.sites import Host
from tests.unit.raft_opened import keys_in

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core import backup
from swarmnet.core.identity.unlock_key import parse_unlock_key
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.secrecy import secrets_in
from swarmnet.core.store.state import State
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.raft.storage import directory

PASSPHRASE: Final = "a passphrase of tests"
_SHORTEST: Final = 16


def state_of(host: Host, folder: Path) -> State:
    """Return the replicated state, read from a new backup."""
    file, passphrase = folder / f"{host.address}.backup", folder / "passphrase"
    passphrase.write_text(PASSPHRASE)
    file.unlink(missing_ok=True)
    host.ok("swarm", "backup", str(file), "--passphrase-file", str(passphrase))
    return state_in(file)


def state_in(file: Path) -> State:
    """Return the state in a backup that was encrypted with PASSPHRASE."""
    state = new_state()
    state.restore(content_of(file))
    return state


def content_of(file: Path) -> bytes:
    """Return the serialized state in a backup that was encrypted with PASSPHRASE."""
    raw = file.read_bytes()
    key = backup.derive_key(SecretBytes(PASSPHRASE.encode()), backup.read_header(raw).salt)
    return backup.unseal(raw, key).state


def secrets_of_state(state: State) -> set[bytes]:
    kinds = (store.ClusterSecrets, store.ScopeSecrets)
    return {secret for kind in kinds for each in state.all(kind) for secret in secrets_in(each)}


def identity_of(host: Host, unlock_key: str = "") -> ManagerFiles:
    """Return the manager's identity files, unlocked with `unlock_key` if given."""
    files = ManagerFiles(host.folder / "state")
    if unlock_key:
        files.lock.unlock(parse_unlock_key(unlock_key))
    return files


def kek_of(host: Host, unlock_key: str = "") -> SecretBytes:
    """Return the key-encryption key that currently decrypts the manager's Raft directory."""
    return directory.find_kek(host.folder / "state/raft", identity_of(host, unlock_key).lock.keks())


def secrets_of_manager(host: Host, unlock_key: str = "") -> set[bytes]:
    """Return the manager's key-encryption keys, data keys and private key (raw and as PEM lines)."""
    files = identity_of(host, unlock_key)
    secrets = {each.reveal() for each in files.lock.keks()}
    keys = keys_in(host.folder / "state/raft", kek_of(host, unlock_key))
    secrets |= {each.secret.reveal() for each in (*keys.old, keys.newest)}
    credentials = files.load()
    assert credentials is not None
    return secrets | _private_key_encodings(credentials.key.reveal())


def _private_key_encodings(pem: bytes) -> set[bytes]:
    key = load_pem_private_key(pem, None)
    number = key.private_numbers().private_value  # type: ignore[union-attr]
    return {
        number.to_bytes(32, "big"),
        *(line for line in pem.splitlines() if len(line) > _SHORTEST and b"-" not in line),
    }


def from_stdin(text: str) -> io.TextIOWrapper:
    """Return a replacement for stdin that contains `text` as one line."""
    return io.TextIOWrapper(io.BytesIO(f"{text}\n".encode()))
