"""What a foreign sandbox gets when the managers withdraw its network or its lease."""

import pytest

from swarmnet.api.v1.types_pb2 import Network
from swarmnet.core.network.datapath.desired import ForeignNamespace, LocalEndpoint
from swarmnet.worker.network.desired_state import DesiredSandboxes
from swarmnet.worker.network.interface import AssignedNetwork, GossipConfig, NetworkAssignment, Sandbox


@pytest.mark.parametrize(("network_id", "signature"), [("lost", b"signed"), ("internal", b"")])
def test_revoked_endpoint_is_unplugged_and_gains_no_egress(network_id: str, signature: bytes) -> None:
    networks = {"internal": AssignedNetwork(Network(internal=True))}
    assignment = NetworkAssignment("node", 1, networks, gossip=GossipConfig((), b"", (), {}))
    endpoint = LocalEndpoint(network_id, ("10.0.1.5/24",), "02:42:0a:00:01:05", signature)
    sandbox = Sandbox("box", (endpoint,), "box", foreign=ForeignNamespace("/run/box"))
    (desired,) = DesiredSandboxes().of(assignment, [sandbox], ())
    assert (desired.endpoints, desired.unplugged, desired.egress) == ((), (endpoint,), False)
