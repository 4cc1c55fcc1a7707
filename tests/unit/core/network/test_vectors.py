"""Checks the code against the test vectors in docs/, which openssl and bash generate independently."""

import json
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core import backup, ids
from swarmnet.core.identity import tokens
from swarmnet.core.identity.unlock_key import parse_unlock_key, unlock_key_text
from swarmnet.core.network import endpoints
from swarmnet.core.network.gossip import seal
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.messages import split_signature, with_signature
from swarmnet.core.network.gossip.seal import Sealer
from swarmnet.core.network.gossip.signatures import Verifier, delta_statement, statement
from swarmnet.core.network.keys import derivation, vouchers
from swarmnet.core.network.keys.epochs import Epoch, Role, epochs
from swarmnet.core.network.keys.key_chain import KeyOffer
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.ca.files import Sealed
from swarmnet.manager.ca.keyfile import KeyFile
from swarmnet.manager.raft.storage import frames
from swarmnet.manager.raft.storage.disk import RealDisk
from swarmnet.manager.raft.storage.seal import DataKey, DataKeys, load_data_keys
from swarmnet.manager.raft.storage.snapshot import SnapshotFile

DOCS: Final = Path(__file__).parents[4] / "docs"
VECTORS: Final[list[dict[str, Any]]] = json.loads((DOCS / "test-vectors.json").read_text())
TESTED: Final[set[str]] = set()


def each(case: str) -> pytest.MarkDecorator:
    """Parametrize a test with every vector of this case."""
    TESTED.add(case)
    return pytest.mark.parametrize("v", [v for v in VECTORS if v["case"] == case])


def secret(v: dict[str, Any], name: str) -> SecretBytes:
    return SecretBytes(bytes.fromhex(v[name]))


def epoch_of(v: dict[str, Any]) -> derivation.EpochSecret:
    return derivation.EpochSecret(v["scope"], v["epoch"], secret(v, "secret"))


@pytest.mark.extended
def test_generator_script_reproduces_the_vector_file() -> None:
    made = subprocess.run(["bash", str(DOCS / "test-vectors.sh")], capture_output=True, check=True).stdout
    assert made == (DOCS / "test-vectors.json").read_bytes()


@each("id")
def test_ids(v: dict[str, Any]) -> None:
    assert ids.make_id(bytes.fromhex(v["random"])) == v["id"]


@each("join token")
def test_join_tokens(v: dict[str, Any]) -> None:
    digest = tokens.root_digest(bytes.fromhex(v["root_der"]))
    made = tokens.JoinToken(digest, SecretBytes(bytes.fromhex(v["secret"])))
    assert (made.digest, made.text()) == (v["digest"], v["token"])
    assert tokens.parse_token(v["token"]) == made


@each("esp key")
def test_esp_keys(v: dict[str, Any]) -> None:
    made = derivation.esp_key(epoch_of(v), v["source"], v["destination"]).reveal()
    assert (made[:32].hex(), made[32:].hex()) == (v["key"], v["salt"])


@each("esp key of a pair")
def test_esp_keys_of_pairs(v: dict[str, Any]) -> None:
    shared = PairKey(secret(v, "source_private")).secret_with(bytes.fromhex(v["destination_public"]))
    made = derivation.esp_key(epoch_of(v), v["source"], v["destination"], shared).reveal()
    assert shared == secret(v, "pair_secret")
    assert (made[:32].hex(), made[32:].hex()) == (v["key"], v["salt"])


@each("esp fallback key")
def test_esp_fallback_keys(v: dict[str, Any]) -> None:
    for name, shared in (("key_and_salt", None), ("pair_key_and_salt", secret(v, "pair_secret"))):
        made = derivation.esp_key(epoch_of(v), v["source"], v["destination"], shared, fallback=True)
        assert made == secret(v, name)


@each("esp lane key")
def test_esp_lane_keys(v: dict[str, Any]) -> None:
    for name, shared in (("key_and_salt", None), ("pair_key_and_salt", secret(v, "pair_secret"))):
        made = derivation.esp_key(epoch_of(v), v["source"], v["destination"], shared, lane=int(v["lane"]))
        assert made == secret(v, name)


@each("spi")
def test_spis(v: dict[str, Any]) -> None:
    assert derivation.spi(v["network_index"], v["node_index"], v["epoch"]) == int(v["spi"], 16)
    assert derivation.split_spi(int(v["spi"], 16)) == (v["network_index"], v["node_index"], v["epoch"] % 16)


@each("esp packet of Linux 6.1")
def test_packet_from_a_real_kernel_decrypts_with_a_derived_key(v: dict[str, Any]) -> None:
    by_name = next(each for each in VECTORS if each["case"] == "esp key" and each["key"] == v["key"])
    key = derivation.esp_key(epoch_of(by_name), by_name["source"], by_name["destination"]).reveal()
    packet = bytes.fromhex(v["packet"])
    context = packet[:4] + bytes(4) + packet[4:8]
    assert int.from_bytes(packet[:4], "big") == derivation.spi(1, 258, by_name["epoch"])
    opened = AESGCM(key[:32]).decrypt(key[32:] + packet[8:16], packet[16:], context)
    assert opened.hex() == v["plaintext"]


@each("voucher")
def test_vouchers(v: dict[str, Any]) -> None:
    key = PairKey(secret(v, "private"))
    assert key.signing_key.hex() == v["signing_key"]
    made = vouchers.vouch(secret(v, "managers_private"), v["node"], key.public, key.signing_key)
    assert made.hex() == v["voucher"]
    verifier = Verifier()
    verifier.set_key(endpoints.public_key(secret(v, "managers_private")))
    assert verifier.vouched(v["node"], made)
    assert not verifier.vouched("another", made)


@each("gossip statement")
def test_gossip_member_signatures(v: dict[str, Any]) -> None:
    boot, meta = int(v["boot"], 16), bytes.fromhex(v["meta"])
    signed = Rumor(v["node"], v["address"], int(v["incarnation"]), State.ALIVE, boot=boot, meta=meta)
    signature = PairKey(secret(v, "private")).sign(statement(signed, left=v["left"] == "1"))
    assert signature.hex() == v["signature"]


@each("gossip delta")
def test_gossip_delta_signatures(v: dict[str, Any]) -> None:
    content, delta = bytes.fromhex(v["content"]), bytes.fromhex(v["delta"])
    signature = PairKey(secret(v, "private")).sign(delta_statement(v["network"], content))
    assert with_signature(content, signature) == delta
    assert split_signature(delta) == (content, signature)


@each("gossip datagram of a pair")
def test_gossip_datagrams_of_pairs(v: dict[str, Any]) -> None:
    ends = {
        name: PairKey(secret(v, f"{end}_private"))
        for name, end in ((v["sender"], "source"), (v["receiver"], "destination"))
    }
    boots = {v["sender"]: int(v["boot"], 16), v["receiver"]: int(v["receiver_boot"], 16)}
    sealers = {
        name: Sealer(name, boots[name], pair_key=key, vouched=Verifier().vouched)
        for name, key in ends.items()
    }
    for sealer in sealers.values():
        sealer.set_epochs(epochs(v["scope"], [Epoch(epoch_of(v), Role.CURRENT)]))
        for name, key in ends.items():
            sealer.add_member(name, boots[name], key.public)
    sender, receiver = sealers[v["sender"]], sealers[v["receiver"]]
    sender._counter = v["counter"] - 1
    to = seal.receiver(v["receiver"], boots[v["receiver"]])
    assert sender.seal(v["scope"], bytes.fromhex(v["body"]), to).hex() == v["message"]
    assert receiver.open(bytes.fromhex(v["message"])).body.hex() == v["body"]


@each("key chain")
def test_key_chains(v: dict[str, Any]) -> None:
    worker, manager = (KeyOffer(bytes.fromhex(v[f"{side}_private"])) for side in ("worker", "manager"))
    assert (worker.public.hex(), manager.public.hex()) == (v["worker_public"], v["manager_public"])
    ours, theirs = manager.managers_end(worker.public), worker.workers_end(manager.public)
    for number in range(1, v["n"]):
        theirs.open(ours.seal(f"message {number}".encode()))
    sealed = ours.seal(bytes.fromhex(v["plaintext"]))
    assert sealed.hex() == v["sealed"]
    assert theirs.open(sealed).hex() == v["plaintext"]


@each("endpoint signature")
def test_endpoint_signatures(v: dict[str, Any]) -> None:
    endpoint = endpoints.Endpoint(v["network"], v["task"], ip_address(v["ip"]), v["mac"], v["node"])
    assert endpoint.signed_bytes().hex() == v["message"]
    assert endpoints.public_key(secret(v, "private")).hex() == v["public"]
    assert endpoints.sign(secret(v, "private"), endpoint).hex() == v["signature"]
    assert endpoints.verify(bytes.fromhex(v["public"]), endpoint, bytes.fromhex(v["signature"]))


@each("endpoint batch")
def test_batch_signatures_of_endpoints(v: dict[str, Any]) -> None:
    batch = [
        endpoints.Endpoint(v["network"], v["task"], ip_address(ip), endpoints.mac_of(ip), v["node"])
        for ip in v["ips"].split()
    ]
    signatures = [bytes.fromhex(each) for each in v["signatures"].split()]
    assert endpoints.sign_all(secret(v, "private"), batch) == signatures
    for endpoint, signature in zip(batch, signatures, strict=True):
        signed = endpoints.claim(endpoint, signature)
        assert signed is not None
        assert signed.message.endswith(bytes.fromhex(v["root"]))
        assert endpoints.verify(bytes.fromhex(v["public"]), endpoint, signature)


@each("endpoint number")
def test_the_number_in_an_endpoints_signature(v: dict[str, Any]) -> None:
    ip = ip_address(v["ip"])
    endpoint = endpoints.Endpoint(v["network"], v["task"], ip, endpoints.mac_of(v["ip"]), v["node"])
    numbered = replace(endpoint, number=int(v["number"]))
    assert endpoints.sign(secret(v, "private"), numbered).hex() == v["signature"]
    assert endpoints.number_of(bytes.fromhex(v["signature"])) == int(v["number"])
    assert endpoints.verify(bytes.fromhex(v["public"]), endpoint, bytes.fromhex(v["signature"]))


def data_keys(v: dict[str, Any]) -> DataKeys:
    """Return a key ring with only the vector's data key."""
    return DataKeys([DataKey(secret(v, "data_key"), 7)], lambda _: None)


@each("key file")
def test_key_encryption_file_and_unlock_key(v: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "open").write_bytes(bytes.fromhex(v["open"]))
    (tmp_path / "locked").write_bytes(bytes.fromhex(v["locked"]))
    file, locked = KeyFile(tmp_path / "open"), KeyFile(tmp_path / "locked")
    locked.unlock(parse_unlock_key(v["unlock_key_text"]))
    assert list(file.keks()) == list(locked.keks()) == [secret(v, "kek")]
    assert file.generation == locked.generation == int(v["generation"])
    assert unlock_key_text(secret(v, "unlock_key")) == v["unlock_key_text"]
    file.make(3, None)
    assert len((tmp_path / "open").read_bytes().hex()) == len(v["open"])


@each("private key file")
def test_private_key_file(v: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "kek").write_bytes(
        store.KeyEncryptionFile(
            keys=store.KeyEncryptionKeys(keys=[bytes.fromhex(v["kek"])]).SerializeToString()
        ).SerializeToString()
    )
    sealed = Sealed(KeyFile(tmp_path / "kek"))
    assert list(sealed.open(bytes.fromhex(v["file"]))) == [secret(v, "pem")]


@each("data key file")
def test_data_key_file(v: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(bytes.fromhex(v["file"]))
    data_keys = load_data_keys(RealDisk(), tmp_path / "key", secret(v, "kek"))
    assert data_keys.old == ()
    assert (data_keys.newest.secret, data_keys.newest.number) == (secret(v, "data_key"), int(v["number"]))
    assert data_keys.newest.made_at == int(v["made_at"])


@each("journal segment")
def test_journal_segment(v: dict[str, Any], tmp_path: Path) -> None:
    content = frames.read(tmp_path, bytes.fromhex(v["segment"]), data_keys(v))
    assert content.header == frames.Header(bytes.fromhex(v["file_id"]), 1, 1, 7)
    assert [body.hex() for body in content.bodies] == [v["body_0"], v["body_1"]]
    assert raft.RaftJournalFrame.FromString(content.bodies[1]).records[0].entry.index == 2


@each("snapshot file")
def test_snapshot_file(v: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "snapshot").write_bytes(bytes.fromhex(v["file"]))
    snapshot = SnapshotFile(RealDisk(), tmp_path / "snapshot", data_keys(v)).read()
    assert snapshot == raft.RaftSnapshot.FromString(bytes.fromhex(v["snapshot"]))


@each("recovery key")
def test_recovery_keys(v: dict[str, Any]) -> None:
    assert backup.make_recovery_key(bytes.fromhex(v["random"])).reveal().decode() == v["recovery_key"]


@each("backup file")
def test_backup_file(v: dict[str, Any]) -> None:
    key = backup.derive_key(secret(v, "passphrase"), bytes.fromhex(v["salt"]))
    assert key == secret(v, "key")
    opened = backup.unseal(bytes.fromhex(v["file"]), key)
    assert (opened.state.hex(), opened.header.key_check.hex()) == (v["state"], v["key_check"])
    header = opened.header
    assert b"".join(backup.seal(header, opened.state, key)).hex() == v["file"]


def _own(vectors: list[dict[str, Any]]) -> Iterator[str]:
    return (v["case"] for v in vectors if not v["case"].startswith(("RFC ", "McGrew ")))


def test_every_vector_is_tested() -> None:
    assert set(_own(VECTORS)) == TESTED
