"""The names that managers give to endpoints, and the order in which they reuse addresses."""

from itertools import islice

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addressing.addresses import MAX_FREED, Taken, TakenAddresses, bare
from swarmnet.core.network.endpoints import signed_names
from swarmnet.core.network.kvstore.cache import StoreCache
from swarmnet.core.orchestrator.task_names import host_entries, hostname_of
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.manager.dispatcher.assigned_tasks import fill_task
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.scheduler import Scheduler

SUBNET = types.Subnet(cidr="10.0.1.0/29")


@pytest.mark.parametrize(
    ("name", "template", "hostname"),
    [
        ("shop_db.v2", "", "shop-db-v2-1"),
        ("mq", "mq{{.Task.Slot}}-{{.Node.Hostname}}", "mq1-w1"),
        ("x" * 63, "", f"{'x' * 51}-{'x' * 9}-1"),
    ],
)
def test_signed_name_is_the_hostname_that_the_task_gets(name: str, template: str, hostname: str) -> None:
    state, service = new_state(), local.service(name, 1, ["net-net"])
    service.spec.hostname = template
    local.fill(state, local.node("w1", 1), local.network("net"), service)
    local.settle(state, trusting_orchestrator().plan, Allocator().plan, Scheduler().plan)
    (task,) = local.tasks(state)
    (interface,) = task.attachments
    assert signed_names(interface.names, interface.signature) == (hostname, f"{name}.1")
    fill_task(state, task)
    assert host_entries(task, hostname_of(task, name)) == ((hostname, bare(interface.address)),)


def create_service(state: State, name: str) -> str:
    """Create a service, and return the last digit of its virtual IP."""
    local.put(state, service := local.service(name, 0, ["net-net"]))
    local.settle(state, Allocator().plan)
    created = state.get(types.Service, service.meta.id)
    assert created is not None
    return bare(created.virtual_addresses[0].address)[-1]


def test_least_recently_freed_address_is_reused_first_also_after_a_restart() -> None:
    state, network = new_state(), local.network("net")
    network.subnets[0].CopyFrom(SUBNET)
    local.fill(state, network)
    assert [create_service(state, name) for name in "abcd"] == list("2345")
    for name in "cad":
        local.remove(state, types.Service, f"svc-{name}")
    restarted = new_state()
    restarted.restore(state.freeze()())
    for each in (state, restarted):
        assert [create_service(each, name) for name in "efgh"] == list("6425")
    local.remove(state, types.Service, "svc-b")
    local.remove(state, types.Network, "net-net")
    assert not state.get_index(TakenAddresses).on("net-net").freed


def test_large_subnet_remembers_a_limited_number_of_freed_addresses() -> None:
    taken, subnets = Taken(), [types.Subnet(cidr="10.0.0.0/8")]
    for address in list(islice(taken.free(subnets), MAX_FREED + 1)):
        taken.take(bare(address))
        taken.release(bare(address))
    assert list(islice(taken.free(subnets), 2)) == ["10.0.0.2/8", "10.0.16.3/8"]


def test_store_mode_reuses_a_freed_address_last() -> None:
    cache, endpoint = StoreCache(()), shared.SharedEndpoint()
    endpoint.task.attachments.add(network_id="net", address="10.0.1.2/29")
    for row, free in (((endpoint.SerializeToString(), 1), "3456"), (None, "34562")):
        cache.apply({"endpoints/net/10.0.1.2": row}, 0)
        assert [bare(each)[-1] for each in cache.addresses.on("net").free([SUBNET])] == list(free)
