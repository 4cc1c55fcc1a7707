"""Pairing's record of peers, and its refusal to fall back to common keys."""

from __future__ import annotations

import pytest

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
