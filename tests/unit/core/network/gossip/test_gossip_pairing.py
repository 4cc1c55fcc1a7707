"""Pairing's record of peers and of the secrets shared with them."""

from itertools import permutations

import pytest
from tests.sim.cluster import Cluster, pair_key

from swarmnet.core.network.gossip.limits import MAX_MEMBERS
from swarmnet.core.network.gossip.pairing import Pairing
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes


def test_number_of_recorded_names_is_bounded() -> None:
    pairing = Pairing("me", pair_key("me"))
    for number in range(2 * MAX_MEMBERS + 100):
        pairing.set_peer_key(f"n{number}", b"key")
    assert len(pairing._names) == len(pairing._public_keys) == 2 * MAX_MEMBERS


def test_shared_secrets_are_computed_soon_after_joining(monkeypatch: pytest.MonkeyPatch) -> None:
    """Probes alone would take a second for each member."""
    used, secret_with = set(), PairKey.secret_with

    def record(key: PairKey, public: bytes) -> SecretBytes:
        used.add((key.public, public))
        return secret_with(key, public)

    monkeypatch.setattr(PairKey, "secret_with", record)
    cluster = Cluster(1, 30)
    cluster.run(5.0)
    assert used == set(permutations([pair_key(name).public for name in cluster.nodes], 2))
