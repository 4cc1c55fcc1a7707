"""A service with a running task has a backend on every node, whichever updates have arrived there."""

from dataclasses import replace

from tests.sim.cluster import NETWORK, settled, signed
from tests.sim.gossip_wire import Wire

from swarmnet.core.ids import make_id, make_task_id, service_mark
from swarmnet.core.network.dns.names import select_backends
from swarmnet.core.network.gossip.limits import MAX_OWN_DELTAS

WEB = make_id(b"w" * 16)


def test_old_task_stays_the_backend_until_its_replacement_is_known():
    cluster = settled(3, seed=1)
    old, new, caller = cluster.nodes.values()

    def targets_after(node, ip, **state):
        endpoint, signature = signed(node.name, ip, task_id=make_task_id(ip.encode() * 2, WEB))
        node.published = ((replace(endpoint, **state), signature),)
        node.core.publish(NETWORK, node.published, cluster.now)
        cluster.settle(node)
        assert cluster.converges(5.0)
        return [
            str(each)
            for each in select_backends(caller.core.endpoints(NETWORK), ()).get(service_mark(WEB), ())
        ]

    assert targets_after(old, "10.1.0.1") == ["10.1.0.1"]
    assert targets_after(new, "10.1.0.2", serving=False) == ["10.1.0.1"]
    assert targets_after(old, "10.1.0.1", serving=False, superseded=True) == ["10.1.0.1"]
    assert targets_after(new, "10.1.0.2") == ["10.1.0.2"]


def test_no_endpoint_disappears_while_a_full_row_arrives_in_pieces():
    cluster = settled(4, seed=1)
    cluster.wire = Wire(loss=0.05)
    owner, observer, *_ = cluster.nodes
    staying = [f"10.1.0.{number}" for number in range(1, 31)]
    cluster.publish(owner, *staying)
    assert cluster.converges(5.0)
    missing = []

    def look(*_):
        known = {str(each.ip) for each in cluster.nodes[observer].core.endpoints(NETWORK)}
        missing.extend(set(staying) - known)

    cluster.on_event = look
    for number in range(1, 3 * MAX_OWN_DELTAS):
        cluster.publish(owner, *staying, f"10.1.1.{number}")
        assert cluster.converges(30.0), "the previous endpoint must be removed"
    assert not missing
