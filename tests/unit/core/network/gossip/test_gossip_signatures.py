"""The cache of verified signatures."""

from ipaddress import ip_address

from swarmnet.core.network.endpoints import Endpoint, mac_of, public_key, sign
from swarmnet.core.network.gossip.signatures import Verifier
from swarmnet.core.secret import SecretBytes


def test_removing_a_key_evicts_only_its_signatures() -> None:
    """Verifying all others again would take 100 ms on a node that knows 1,000 endpoints."""
    former, present = (SecretBytes(bytes([each]) * 32) for each in (1, 2))
    verifier = Verifier()
    verifier.set_key(public_key(former), public_key(present))
    one, other = (
        Endpoint("net", f"task-{ip}", ip_address(ip), mac_of(ip), "n1") for ip in ("10.0.1.3", "10.0.1.4")
    )
    assert verifier.verify_endpoint(one, sign(former, one))
    assert verifier.verify_endpoint(other, sign(present, other))
    assert verifier.set_key(public_key(present))
    assert len(verifier._verified) == 1
    assert not verifier.verify_endpoint(one, sign(former, one))
    assert verifier.verify_endpoint(other, sign(present, other))


def test_unused_signatures_are_evicted() -> None:
    key = SecretBytes(bytes(32))
    verifier = Verifier()
    verifier.set_key(public_key(key))
    for number in range(1500):
        endpoint = Endpoint("net", f"task-{number}", ip_address("10.0.1.3"), mac_of("10.0.1.3"), "n1")
        assert verifier.verify_endpoint(endpoint, sign(key, endpoint))
    newest = next(reversed(verifier._verified))
    verifier.forget_oldest(in_use=1500)
    assert len(verifier._verified) == 1500
    verifier.forget_oldest(in_use=10)
    assert len(verifier._verified) < 1100
    assert newest in verifier._verified
