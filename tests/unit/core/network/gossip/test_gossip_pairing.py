"""Pairing's record of peers, and its refusal to fall back to common keys."""

from itertools import permutations

import pytest
from tests.sim.cluster import Cluster, pair_key, paired_epochs

from swarmnet.core.network.gossip.limits import MAX_MEMBERS
from swarmnet.core.network.gossip.pairing import COMMON, Pairing, Unpaired, gossip_cipher
from swarmnet.core.network.gossip.wire_ids import handle
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, EpochSecret
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes


def test_number_of_recorded_names_is_bounded() -> None:
    """A 0.1.0 member can use any name, because its key is derived from the name that it gives."""
    pairing = Pairing("me", gossip_cipher, None)
    for number in range(2 * MAX_MEMBERS + 100):
        pairing.set_peer_key(f"n{number}", b"")
    assert len(pairing._names) == 2 * MAX_MEMBERS


def test_worker_without_gossip_epochs_does_not_fall_back_to_common_keys() -> None:
    pairing = Pairing("me", gossip_cipher, PairKey(SecretBytes(bytes(32))))
    pairing.set_epochs(Epochs(GOSSIP_SCOPE, ()))
    of_network = EpochSecret("net", 1, SecretBytes(bytes(32)))
    with pytest.raises(Unpaired):
        pairing.outbound(of_network, handle("peer"))
    with pytest.raises(Unpaired):
        pairing.inbound(COMMON, of_network, "peer")


def test_shared_secrets_are_computed_soon_after_joining(monkeypatch: pytest.MonkeyPatch) -> None:
    """Probes alone would take a second for each member."""
    used, secret_with = set(), PairKey.secret_with

    def record(key: PairKey, public: bytes) -> SecretBytes:
        used.add((key.public, public))
        return secret_with(key, public)

    monkeypatch.setattr(PairKey, "secret_with", record)
    cluster = Cluster(1, 30, gossip=paired_epochs(1))
    cluster.run(5.0)
    assert used == set(permutations([pair_key(name).public for name in cluster.nodes], 2))
