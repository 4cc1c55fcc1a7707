"""Leases of the runtimes' containers in a cluster store."""

import asyncio

import pytest
from tests.kv.host import create
from tests.unit.worker.network.kvstore.acts import address_of, silence, start, view

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1.shared_pb2 import SharedEndpoint
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, InUse, InvalidArgument
from swarmnet.core.network.leases import Key, Want
from swarmnet.worker.network.kvstore import local_endpoints


async def test_replicas_share_names_which_resolve_only_while_they_run(hosts):
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue")
    first, _ = await start(b, "blue", "web-1", "web"), await start(b, "blue", "web-2", "web")
    await a.until(lambda: view(a, blue) == {"10.0.0.2": ("web-1", "web"), "10.0.0.3": ("web-2", "web")})
    await b.leases.rename(first, ["api"])
    b.endpoints.wake()
    await a.until(lambda: view(a, blue)["10.0.0.2"] == ("api",))
    assert a.registry.cache.endpoints[blue]["10.0.0.2"].name == "api"  # which older releases resolve
    b.endpoints.set_state(first, SharedEndpoint.STOPPED)
    await a.until(lambda: view(a, blue) == {"10.0.0.2": (), "10.0.0.3": ("web-2", "web")})


async def test_container_that_may_have_restarted_during_an_outage_has_its_name(store, hosts):
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue")
    stopped = await start(b, "blue", "web-1", "web")
    b.endpoints.set_state(stopped, SharedEndpoint.STOPPED)
    await start(b, "blue", "web-2", "web")
    await a.until(lambda: view(a, blue) == {"10.0.0.2": (), "10.0.0.3": ("web-2", "web")})
    store.away = True
    await a.until(lambda: view(a, blue) == {"10.0.0.2": ("web-1",), "10.0.0.3": ("web-2", "web")})
    assert not a.leases.is_connected()
    assert "cannot reach the cluster store" in a.leases.explain_absence()


async def test_silent_host_keeps_only_the_names_that_no_present_host_has(store, hosts):
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue")
    await start(b, "blue", "web-1", "web")
    await a.until(lambda: view(a, blue) == {"10.0.0.2": ("web-1", "web")})
    await silence(store, b, a)
    assert view(a, blue) == {"10.0.0.2": ("web-1", "web")}
    await start(a, "blue", "web-2", "WEB")
    await a.until(lambda: view(a, blue) == {"10.0.0.2": ("web-1",)})


async def test_running_replica_of_a_silent_host_hides_a_stopped_one(store, hosts):
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue")
    await start(b, "blue", "web-1", "web")
    b.endpoints.set_state(await start(b, "blue", "web-2", "web"), SharedEndpoint.STOPPED)
    stopped = f"endpoints/{blue}/10.0.0.3"
    records = a.registry.cache.records
    await a.until(lambda: stopped in records and records[stopped].state == SharedEndpoint.STOPPED)
    await a.until(lambda: view(a, blue) == {"10.0.0.2": ("web-1", "web"), "10.0.0.3": ()})
    await silence(store, b, a)
    assert view(a, blue) == {"10.0.0.2": ("web-1", "web"), "10.0.0.3": ("web-2",)}


async def test_fixed_address_is_granted_once_and_again_after_its_release(hosts, monkeypatch):
    monkeypatch.setattr(local_endpoints, "RECALL_S", 0.01)
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue", subnet="10.9.0.0/24")
    first = await start(a, "blue", "db", address="10.9.0.50")
    assert address_of(a, first) == "10.9.0.50"
    await b.until(lambda: b.registry.cache.claimants)
    with pytest.raises(AlreadyExists, match=r"10\.9\.0\.50 is already in use .* by db on host h1"):
        await start(b, "blue", "other", address="10.9.0.50")
    a.endpoints.remove(first)
    assert address_of(a, await start(a, "blue", "db", address="10.9.0.50")) == "10.9.0.50"


async def test_fixed_address_moves_from_a_container_that_has_just_stopped_on_another_host(hosts):
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue", subnet="10.9.0.0/24")
    old = await start(a, "blue", "db", address="10.9.0.50")
    stamp = b.presence.host.stamp
    with pytest.raises(AlreadyExists):  # the worker's own attempt for a container that lost this address
        await b.leases.acquire(Want(Key("cni", "db", "eth0"), "blue", ("db",), "10.9.0.50", is_repair=True))
    assert b.presence.host.stamp == stamp  # it has asked no host for the address
    moving = asyncio.create_task(start(b, "blue", "db", address="10.9.0.50"))
    await a.until(lambda: a.leases.grants().recalled == {old})
    a.endpoints.remove(old)  # as the attacher does with a recalled lease once its container has stopped
    assert address_of(b, await moving) == "10.9.0.50"
    await a.until(lambda: not any(each.wanted for each in a.registry.cache.hosts.values()))


@pytest.mark.parametrize(("name", "address"), [("no name", ""), ("db", "10.8.0.5"), ("db", "10.9.0.1")])
async def test_bad_request_claims_nothing(store, hosts, name, address):
    host = await hosts(1)
    await create(host, "blue", subnet="10.9.0.0/24")
    with pytest.raises(InvalidArgument):
        await start(host, "blue", name, address=address)
    assert not any("/endpoints/" in key for key in store.rows)


async def test_removing_a_network_recalls_stopped_containers_only_if_none_runs(hosts):
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue")
    stopped, running = await start(b, "blue", "old"), await start(b, "blue", "web")
    b.endpoints.set_state(stopped, SharedEndpoint.STOPPED)
    await a.until(lambda: [e.state for e in a.registry.cache.endpoints_of_host(b.registry.host_id)].count(2))
    revision = (await a.registry.networks()).revision
    with pytest.raises(InUse) as refusal:
        await a.service.remove_network(control.GetRequest(ref="blue"))
    assert "Connected: web." in refusal.value.hint
    assert (await a.registry.networks()).revision == revision

    b.endpoints.remove(running)
    await a.until(lambda: len(a.registry.cache.claimants) == 1)
    removal = asyncio.create_task(a.service.remove_network(control.GetRequest(ref="blue")))
    await b.until(lambda: b.leases.grants().recalled == {stopped})
    b.endpoints.remove(stopped)
    await removal
    assert not (await a.registry.networks()).networks


async def test_disconnect_leaves_a_running_container_to_its_runtime(hosts):
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue")
    await start(b, "blue", "web")
    own = await start(a, "blue", "web")
    request = local.DisconnectRequest(network="blue", name="web")
    with pytest.raises(FailedPrecondition, match="by its container runtime"):
        await a.service.disconnect(request)
    with pytest.raises(FailedPrecondition, match="several containers"):
        await (await hosts(3)).service.disconnect(request)
    a.endpoints.set_state(own, SharedEndpoint.STOPPED)
    await a.service.disconnect(request)
    assert a.endpoints.ending == {own}
