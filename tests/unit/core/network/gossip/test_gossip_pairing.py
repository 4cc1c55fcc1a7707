"""Who is known by name, with or without a pair key."""

from __future__ import annotations

import pytest

from swarmnet.core.network.gossip.limits import MAX_MEMBERS
from swarmnet.core.network.gossip.pairing import COMMON, Pairing, Unpaired, gossip_cipher
from swarmnet.core.network.gossip.wire_ids import handle
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, EpochSecret
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes


def test_who_calls_itself_by_ever_other_names_takes_no_more_memory_than_a_full_cluster() -> None:
    """A member of an earlier release can: its key is made of the name that it gives."""
    pairing = Pairing("me", gossip_cipher, None)
    for number in range(2 * MAX_MEMBERS + 100):
        pairing.set_peer_key(f"n{number}", b"")
    assert len(pairing._names) == 2 * MAX_MEMBERS


def test_a_worker_that_refuses_all_epochs_of_gossip_does_not_fall_back_to_common_keys() -> None:
    pairing = Pairing("me", gossip_cipher, PairKey(SecretBytes(bytes(32))))
    pairing.set_epochs(Epochs(GOSSIP_SCOPE, ()))
    of_network = EpochSecret("net", 1, SecretBytes(bytes(32)))
    with pytest.raises(Unpaired):
        pairing.outbound(of_network, handle("peer"))
    with pytest.raises(Unpaired):
        pairing.inbound(COMMON, of_network, "peer")
