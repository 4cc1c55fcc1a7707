"""Store mode on an in-memory store: allocation, key rotation and store faults."""

import asyncio
import errno
import time
from pathlib import Path

import pytest
from tests.kv.host import Host, create
from tests.unit.memory_store import MemoryStore
from tests.unit.worker.network.kvstore.acts import acknowledge

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from swarmnet.core.ids import make_id
from swarmnet.core.network.keys.rotation import Terms
from swarmnet.core.network.kvstore.records import ENDPOINTS, HOSTS, KEYS, NAMES, NETWORKS, ROOT
from swarmnet.core.network.kvstore.sealing import read_scope
from swarmnet.core.network.leases import Key, Want
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.kvstore import keyring, memory, service
from swarmnet.worker.network.kvstore.assignment import network_assignment
from swarmnet.worker.network.kvstore.stores.store import Entry
from swarmnet.worker.orchestrator.store_processes import ExitWatch


async def networks(host: Host) -> dict[str, types.Network]:
    return {each.name: each for each in (await host.service.list_networks(control.ListRequest())).networks}


async def test_concurrently_created_networks_get_distinct_numbers_and_subnets(hosts) -> None:
    several = [await hosts(number) for number in range(1, 4)]
    await asyncio.gather(*(create(host, f"n{i}-{at}") for i in range(8) for at, host in enumerate(several)))
    made = list((await networks(several[0])).values())
    assert len(made) == 24
    for given in ([n.vni for n in made], [n.index for n in made], [n.subnets[0].cidr for n in made]):
        assert len(set(given)) == 24
    assert {each.scope for each in made} == {"global"}


async def test_network_name_is_unique(hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    results = await asyncio.gather(create(a, "blue"), create(b, "blue"), return_exceptions=True)
    assert [type(each) for each in results].count(AlreadyExists) == 1


async def test_endpoint_name_is_unique_until_released(hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue")
    await create(a, "red")
    results = await asyncio.gather(a.run("blue", "web"), b.run("blue", "web"), return_exceptions=True)
    assert [type(each) for each in results].count(AlreadyExists) == 1
    winner = a if a.endpoints.by_id else b
    (task_id,) = winner.endpoints.by_id
    await a.run("red", "web")
    winner.endpoints.end(task_id)
    winner.endpoints.remove(task_id)
    await b.until(lambda: not any(blue in key for key in b.registry.cache.stored if key.startswith(NAMES)))
    await b.run("blue", "web")


async def test_attached_process_has_a_lease_until_it_exits(hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    network_id = await create(a, "blue")
    await b.run("blue", "db")
    await a.until(lambda: a.discovery.endpoints(network_id))
    process = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    leases = a.leases
    id_ = await leases.acquire(Want(Key("process", str(process.pid), "l" * 25), "blue", ("web",)))
    endpoints = a.endpoints.by_id.values()
    assignment = network_assignment(a.registry.cache, a.presence.host, endpoints, a.keyring.of)
    assert leases.grants().endpoints[id_].network_id == network_id
    assert {each.name for each in assignment.networks[network_id].groups} == {"web", "db"}
    assert assignment.networks[network_id].peer_ids == {b.registry.host_id}

    exits = ExitWatch(a.endpoints.remove)
    exits.watch({id_: process.pid})
    await process.communicate(b"\n")
    await b.until(lambda: b.registry.cache.claims_of(a.registry.host_id) == a.endpoints.by_id == {})
    exits.watch({})


async def test_concurrently_claimed_addresses_differ(hosts) -> None:
    several = [await hosts(number) for number in range(1, 4)]
    await create(several[0], "blue")
    given = await asyncio.gather(*(host.run("blue") for _ in range(20) for host in several))
    assert len(set(given)) == 60


async def test_full_network_is_reported_and_released_address_is_reused(hosts) -> None:
    host = await hosts(1)
    await create(host, "small", subnet="10.9.0.0/29")
    addresses = [await host.run("small") for _ in range(5)]
    with pytest.raises(ResourceExhausted, match="no free address on network small"):
        await host.run("small")
    (task_id,) = [
        id_
        for id_, endpoint in host.endpoints.by_id.items()
        if addresses[2] == endpoint.task.attachments[0].address
    ]
    host.held.add(task_id)
    host.endpoints.end(task_id)
    host.endpoints.remove(task_id)
    with pytest.raises(ResourceExhausted):  # the kernel still has it
        await host.run("small")
    host.held.clear()
    host.endpoints.wake()
    await host.until(lambda: len(host.registry.cache.endpoints_of_host(host.registry.host_id)) == 4)
    assert await host.run("small") == addresses[2]


async def test_network_in_use_is_not_removed_and_leaving_network_is_not_joined(hosts, monkeypatch) -> None:
    monkeypatch.setattr(service, "RECALL_S", 0.01)
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue")
    await b.run("blue", "web")
    with pytest.raises(InUse, match=r"network blue id .* has active endpoints"):
        await a.service.remove_network(control.GetRequest(ref="blue"))
    await b.run("blue")  # the mark is gone again
    await create(a, "red")
    results = await asyncio.gather(
        a.service.remove_network(control.GetRequest(ref="red")), b.run("red"), return_exceptions=True
    )
    assert isinstance(results[0], InUse) != isinstance(results[1], FailedPrecondition | NotFound)


async def test_encryption_is_refused_at_creation_with_the_reason(hosts) -> None:
    host = await hosts(1)
    with pytest.raises(FailedPrecondition, match=r"keys would come from managers.*the test has no keys"):
        await create(host, "secret", "encrypted")
    assert not await networks(host)


async def test_store_outage_keeps_the_cache_and_refuses_changes(store: MemoryStore, hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    network_id = await create(a, "blue")
    await b.run("blue", "web")
    await a.until(lambda: a.discovery.endpoints(network_id))
    store.away = True
    await a.until(lambda: not a.registry.connected.is_set())
    assert a.discovery.endpoints(network_id)
    with pytest.raises(Unavailable, match="cannot reach the cluster store"):
        await create(a, "red")
    with pytest.raises(Unavailable):
        await a.run("blue")
    store.away = False
    await a.until(a.registry.connected.is_set)
    await create(a, "red")


async def test_write_with_unknown_outcome_is_found_on_retry_or_undone(store: MemoryStore, hosts) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    request = control.CreateNetworkRequest(name="blue", options={"encrypted": ""}, request_id="once")
    store.slow = f"{ROOT}{NETWORKS}"
    with pytest.raises(OutcomeUnknown, match="did not answer in time"):
        await host.service.create_network(request)
    store.slow = "nothing"
    assert any(KEYS in key for key in store.rows)  # the network is there
    network_id = (await host.service.create_network(request)).id
    assert host.keyring.of([network_id])

    store.slow = ENDPOINTS
    with pytest.raises(OutcomeUnknown):
        await host.run("blue", "web")
    store.slow = "nothing"
    await host.until(lambda: not any(NAMES in key or ENDPOINTS in key for key in store.rows))
    await host.run("blue", "web")


@pytest.mark.parametrize("first", [{}, {"encrypted": ""}])
async def test_a_request_id_repeats_only_the_same_network(
    store: MemoryStore, hosts, first: dict[str, str]
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    request = control.CreateNetworkRequest(name="blue", options=first, request_id="once")
    created = await host.service.create_network(request)
    assert await host.service.create_network(request) == created
    other = control.CreateNetworkRequest(name="red", options={"encrypted": ""}, request_id="once")
    with pytest.raises(InvalidArgument, match="already used"):
        await host.service.create_network(other)
    assert any(KEYS in key for key in store.rows) is bool(first)


async def test_emptied_store_is_restored_from_the_cache(store: MemoryStore, hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue")
    taken = {await a.run("blue"), await b.run("blue")}
    before = await networks(a)
    await a.until(lambda: len(a.registry.cache.endpoints[before["blue"].meta.id]) == 2)
    store.forget()
    await create(b, "red")
    assert (await networks(a))["blue"] == before["blue"]
    assert (await networks(a))["red"].subnets != before["blue"].subnets
    new = await (await hosts(3)).run("blue")
    assert new not in taken
    await a.until(lambda: a.registry.cache.is_present(b.registry.host_id))


async def test_store_of_another_cluster_is_not_modified(store: MemoryStore, hosts) -> None:
    host = await hosts(1)
    await create(host, "blue")
    store.away = True
    await host.until(lambda: not host.registry.connected.is_set())
    store.forget()
    other = shared.SharedNetworks(cluster_id=make_id(bytes(16)), revision=1).SerializeToString()
    store.away = False
    await store.put("here/swarmnet/1/networks", other, expect=0)
    with pytest.raises(FailedPrecondition, match="networks of another cluster"):
        await create(host, "red")
    assert store.rows["here/swarmnet/1/networks"].value == other
    assert [each.name for each in host.registry.cache.networks.networks] == ["blue"]


async def use_addresses(host, network, count):
    """Take unused addresses, which would otherwise be assigned before a freed one."""
    for _ in range(count):
        await host.run(network)


async def test_claim_taken_by_another_host_is_not_released(store: MemoryStore, hosts) -> None:
    host = await hosts(1)
    await create(host, "blue")
    await host.run("blue")
    (key,) = (key for key in host.registry.cache.stored if key.startswith(ENDPOINTS))
    others = store.rows[f"here/{ROOT}{key}"] = Entry(b"another's", 1000)  # not yet delivered by the watch
    await host.registry.release(key, host.registry.cache.version_of(key))
    assert store.rows[f"here/{ROOT}{key}"] == others


async def test_forced_disconnect_ends_the_endpoint_when_its_host_returns(store: MemoryStore, hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    await create(a, "small", subnet="10.9.0.0/29")
    await use_addresses(a, "small", 4)
    address = await b.run("small", "web")
    (task_id,) = b.endpoints.by_id
    store.away = True
    await b.until(lambda: not b.registry.connected.is_set())
    await b.close()
    store.away = False
    store.expire()
    await a.until(lambda: not a.registry.cache.is_present(b.registry.host_id))
    await a.service.disconnect(local.DisconnectRequest(network="small", name="web", force=True))
    assert await a.run("small") == address
    again = await hosts(2)
    await again.until(lambda: task_id in again.endpoints.ending)


async def test_watch_resumes_after_compaction(store: MemoryStore, hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    store.compact()
    await create(a, "blue")
    await b.until(lambda: b.registry.cache.networks.networks)


def live(host: Host, network_id: str) -> dict[int, bytes]:
    return {each.number: each.secret for keys in host.keyring.of([network_id]) for each in keys.epochs}


async def test_keys_are_sealed_in_the_store_and_rotate_when_all_hosts_have_them(
    store: MemoryStore, hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=60, grace_s=0.01))
    key = SecretBytes(bytes(32))
    a, b = await hosts(1, key), await hosts(2, key, SecretBytes(bytes(range(32))))
    network_id = await create(a, "secret", "encrypted")
    for host in (a, b):
        await host.run("secret")
        acknowledge(host, network_id)
    first = live(a, network_id)
    assert (list(first), live(b, network_id)) == ([1], first)
    assert not any(first[1] in row.value for row in store.rows.values())

    watch = a.service.watch(control.WatchRequest(kinds=[control.OBJECT_KIND_KEY_SCOPE]))
    await anext(watch)
    await b.service.rotate_keys(control.RotateKeysRequest(ref="secret"))
    await a.until(lambda: len(live(a, network_id)) == 2)
    acknowledge(a, network_id)  # one of two
    await a.until(lambda: any(2 in report.installed for report in a.keyring.holders(network_id)[1].values()))
    (view,) = (await a.service.list_keys(control.ListKeysRequest())).keys
    assert list(view.waiting_for) == [b.registry.host_id]

    def done() -> bool:
        for host in (a, b):
            acknowledge(host, network_id)
        return list(live(a, network_id)) == [2]

    await a.until(done)
    assert live(a, network_id)[2] != first[1]
    seen = (await anext(watch)).key_scope
    assert (seen.meta.id, seen.phase) == (network_id, types.ROTATION_PHASE_STABLE)
    assert seen.meta.version > view.scope.meta.version  # so that `key rotate` never shows an earlier step
    await watch.aclose()


async def test_restored_store_does_not_roll_back_keys(
    store: MemoryStore, hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sequence numbers used with the old key are no longer known."""
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=60, grace_s=0.01))
    host = await hosts(1, SecretBytes(bytes(32)))
    network_id = await create(host, "secret", "encrypted")
    await host.run("secret")
    acknowledge(host, network_id)
    backup = dict(store.rows)
    await host.service.rotate_keys(control.RotateKeysRequest(ref="secret"))

    def done() -> bool:
        acknowledge(host, network_id)
        return list(live(host, network_id)) == [2]

    await host.until(done)
    secret = live(host, network_id)
    store.restore(backup)
    key = f"here/{ROOT}{KEYS}{network_id}"
    await host.until(lambda: store.rows[key] != backup[key])
    assert live(host, network_id) == secret
    other = await hosts(2, SecretBytes(bytes(32)))
    assert live(other, network_id) == secret


@pytest.mark.parametrize("absent", [False, True])
async def test_host_that_cannot_install_a_key_is_skipped_until_it_catches_up(
    hosts, monkeypatch: pytest.MonkeyPatch, absent: bool
) -> None:
    monkeypatch.setattr(keyring, "_TERMS", Terms(3600, deadline_s=3600 if absent else 0.05, grace_s=0.01))
    host = await hosts(1, SecretBytes(bytes(32)))
    network_id = await create(host, "secret", "encrypted")
    await host.run("secret")
    host.presence.report([dispatcher.ScopeReport(scope=network_id, error="no memory", absent=absent)])
    await host.until(lambda: bool(host.keyring.holders(network_id)[1]))
    await host.service.rotate_keys(control.RotateKeysRequest(ref="secret"))
    await host.until(lambda: list(live(host, network_id)) == [2])
    (view,) = (await host.service.list_keys(control.ListKeysRequest())).keys
    assert view.scope.epochs[0].skipped[0].reason.endswith(": no memory")
    acknowledge(host, network_id)
    await host.until(lambda: not read_scope(host.registry.cache.keys[network_id]).epochs[0].skipped)


async def test_wall_clock_jump_does_not_expire_the_rotation_deadline(
    hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    network_id = await create(host, "secret", "encrypted")
    await host.run("secret")
    await host.service.rotate_keys(control.RotateKeysRequest(ref="secret"))
    await host.until(lambda: len(live(host, network_id)) == 2)
    later = time.time() + 3600
    monkeypatch.setattr(time, "time", lambda: later)
    await host.keyring._advance(network_id)
    (view,) = (await host.service.list_keys(control.ListKeysRequest())).keys
    assert view.scope.phase == types.ROTATION_PHASE_PREPARE


async def test_wall_clock_jump_does_not_drop_keys_of_a_new_network(
    hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    await host.keyring.create_keys("about to be")
    later = time.time() + 7200
    monkeypatch.setattr(time, "time", lambda: later)
    await host.keyring._drop_orphans()
    assert "about to be" in host.registry.cache.keys


async def test_undecryptable_keys_do_not_block_other_rotations(
    hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyring, "_LONGEST_WAIT_S", 0.01)
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=60, grace_s=0.01))
    await hosts(3)  # without a key file, it keeps authentication off, which would refuse the second host
    a, b = await hosts(1, SecretBytes(bytes(32))), await hosts(2, SecretBytes(bytes(range(32))))
    closed = await create(b, "closed", "encrypted")
    await b.close()
    await b.keyring.rotate(closed)
    network_id = await create(a, "secret", "encrypted")
    await a.service.rotate_keys(control.RotateKeysRequest(ref="secret"))
    await a.until(lambda: list(live(a, network_id)) == [2])


async def test_invalid_store_entries_are_ignored(store: MemoryStore, hosts) -> None:
    garbage = b"\xff"
    for key in (f"{HOSTS}1", f"{HOSTS}x"):
        await store.put(f"here/{ROOT}{key}", garbage, expect=0)
    host = await hosts(1)
    assert host.presence.host.index == 2
    network_id = await create(host, "blue")
    await store.put(f"here/{ROOT}{ENDPOINTS}{network_id}/10.0.0.2", garbage, expect=0)
    assert await host.run("blue", "web") != "10.0.0.2/24"
    (listed,) = (await host.service.list_endpoints(local.ListEndpointsRequest(network="blue"))).endpoints
    assert listed.endpoint.name == "web"
    assert host.registry.cache.invalid == {f"{HOSTS}1", f"{HOSTS}x", f"{ENDPOINTS}{network_id}/10.0.0.2"}


async def test_host_with_a_full_disk_keeps_running_but_refuses_new_endpoints(
    hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as now:
        now.setattr(memory, "replace_file", full)
        a, b = await hosts(1), await hosts(2)
        await create(b, "blue")
        await a.until(lambda: a.registry.cache.networks.networks)
        with pytest.raises(ResourceExhausted, match="No space left"):
            await a.run("blue")
    await a.run("blue")
    await a.registry.save()
    assert b"blue" in (a.registry.folder / "memory").read_bytes()


async def test_damaged_cache_file_is_replaced(hosts, tmp_path: Path) -> None:
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / "memory").write_bytes(bytes(100))
    assert (await hosts(1)).registry.host_id


async def test_keys_sealed_with_another_key_file_are_not_used(hosts) -> None:
    await hosts(3)  # it keeps authentication off
    a = await hosts(1, SecretBytes(bytes(32)))
    network_id = await create(a, "secret", "encrypted")
    b = await hosts(2, SecretBytes(bytes(range(32))))
    assert not b.keyring.of([network_id])
    assert "sealed with other --cluster-store-keys" in b.keyring.last_error


async def test_failed_network_creation_leaves_no_keys(
    store: MemoryStore, hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    with monkeypatch.context() as patch:
        patch.setattr(keyring, "_ORPHAN_S", -1)
        await host.keyring.create_keys("given up before it was made")
        await host.until(lambda: not any("/keys/" in key for key in store.rows))
    await create(host, "secret", "encrypted")
    with pytest.raises(AlreadyExists):
        await create(host, "secret", "encrypted")
    assert sum("/keys/" in key for key in store.rows) == 1
    await host.service.remove_network(control.GetRequest(ref="secret"))
    assert not any("/keys/" in key for key in store.rows)
