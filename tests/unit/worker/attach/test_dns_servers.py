"""A Docker container's `--dns`, which the worker asks instead of the host's servers when Docker's fails."""

import json

from swarmnet.core.docker.containers import identity_of
from swarmnet.core.network.datapath.desired import LocalEndpoint
from swarmnet.core.network.leases import Key, Lease, State
from swarmnet.worker.attach import records


def test_servers_other_than_loopback_are_recorded_with_the_lease():
    container = {
        "Id": "c" * 64,
        "Name": "/app",
        "Config": {"Hostname": "app"},
        "HostConfig": {"Dns": ["127.0.0.11", "junk", "10.0.1.2"]},
        "NetworkSettings": {"Networks": {"net": {"EndpointID": "e", "Aliases": None}}},
    }
    key, endpoint = Key("docker", "c", "e"), LocalEndpoint("n", (), "")
    lease = Lease(key, "id", "net", endpoint, identity_of(container, "e"), State.RESERVED)
    assert records.decode(json.loads(json.dumps(records.encode(lease)))).identity.dns_servers == ("10.0.1.2",)
