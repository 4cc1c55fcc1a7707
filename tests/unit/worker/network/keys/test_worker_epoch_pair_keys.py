"""A worker's pair keys for an epoch outlive its process, but neither its boot nor the network."""

from pathlib import Path

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Role, epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.interface import AssignedNetwork, NetworkAssignment
from swarmnet.worker.network.keys.epoch_pair_keys import EpochPairKeys

_NETWORK = AssignedNetwork(types.Network(meta=types.Meta(id="net"), encrypted=True))
_ASSIGNMENT = NetworkAssignment("node", 1, {"net": _NETWORK})


def worker(folder: Path, boot: int) -> EpochPairKeys:
    return EpochPairKeys(folder, PairKey(SecretBytes(bytes([boot]) * 32)))


def unpublished(keys: EpochPairKeys, published: bytes = b"") -> bytes | None:
    epoch = Epoch(EpochSecret("net", 1, SecretBytes(bytes(32))), Role.CURRENT, {1: published})
    keys.assign(_ASSIGNMENT, {"net": epochs("net", [epoch])}, ())
    return keys.unpublished.get("net", {}).get(1)


def test_a_restart_keeps_the_key_and_a_reboot_replaces_it_even_if_the_file_survives(tmp_path: Path) -> None:
    first = unpublished(worker(tmp_path, boot=1))
    assert first is not None
    assert unpublished(worker(tmp_path, boot=1), published=first) is None
    assert unpublished(worker(tmp_path, boot=2), published=first) not in (None, first)


def test_keys_of_a_network_that_was_left_while_the_worker_was_stopped_are_erased(tmp_path: Path) -> None:
    unpublished(worker(tmp_path, boot=1))
    (file,) = tmp_path.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    worker(tmp_path, boot=1).assign(NetworkAssignment("node", 1), {}, ())
    assert not file.exists()
