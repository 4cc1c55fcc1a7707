"""The use of pair keys in ESP key derivation, as selected by the assignment."""

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.layout import layout
from swarmnet.core.network.datapath.xfrm import fingerprint
from swarmnet.core.network.keys.derivation import esp_key
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.network.desired_state import DesiredNetworks
from swarmnet.worker.network.groups import NetworkGroups
from swarmnet.worker.network.keys.scopes import parse_scopes

KEYS = {name: PairKey(SecretBytes(name.encode().ljust(32))) for name in ("w1", "w2", "w3")}


def assignment(derivation: int) -> dispatcher.Assignment:
    """Return an assignment for w1, whose peers are w2, w3 and w4. w4 has no pair key."""
    key = dispatcher.EpochKey(
        number=1, role=types.EPOCH_ROLE_CURRENT, secret=bytes(32), derivation=derivation
    )
    peers = [
        dispatcher.NetworkPeer(
            node_id=name,
            node_index=n,
            data_path_address=f"192.0.2.{n}",
            pair_key=KEYS[name].public if name in KEYS else b"",
        )
        for n, name in ((2, "w2"), (3, "w3"), (4, "w4"))
    ]
    network = types.Network(
        meta=types.Meta(id="net"),
        index=1,
        vni=4097,
        port=20001,
        encrypted=True,
        subnets=[{"cidr": "10.0.1.0/24"}],
    )
    return dispatcher.Assignment(
        node_id="w1",
        node_index=1,
        networks=[dispatcher.AssignedNetwork(network=network, peers=peers)],
        keys=[dispatcher.ScopeKeys(scope="net", epochs=[key])],
    )


def with_pair_secret(assigned: dispatcher.Assignment) -> set[str]:
    """Return the peers whose SAs use the pair secret in both directions, checking that no others do."""
    network, _ = split_assignment(assigned)
    keys = network.keys
    assert network.key_errors == {}
    networks = DesiredNetworks().of(network, keys, {"net": ()}, {"net": NetworkGroups("net", ())})
    desired = Desired("w1", 1, "192.0.2.1", networks, pair_key=KEYS["w1"])
    made, peers = {sa.fingerprint for sa in layout(desired, 1500).sas.values()}, set()
    secret = keys["net"].live[0].secret
    for peer in ("w2", "w3", "w4"):
        shared = KEYS["w1"].secret_with(KEYS[peer].public) if peer in KEYS else None
        both = {
            paired: {
                fingerprint(esp_key(secret, *ends, shared if paired else None).reveal())
                for ends in (("w1", peer), (peer, "w1"))
            }
            for paired in (True, False)
        }
        paired = shared is not None and both[True] <= made
        assert paired or both[False] <= made
        peers |= {peer} if paired else set()
    assert len(made) == 6
    return peers


def test_pair_secret_needs_support_from_the_epoch_and_both_nodes() -> None:
    assert with_pair_secret(assignment(types.KEY_DERIVATION_PAIRS)) == {"w2", "w3"}
    assert with_pair_secret(assignment(types.KEY_DERIVATION_EPOCH)) == set()


def test_unknown_key_derivation_is_rejected() -> None:
    keys, errors = parse_scopes(assignment(2).keys)
    assert keys == {}
    assert "invalid keys" in errors["net"]
