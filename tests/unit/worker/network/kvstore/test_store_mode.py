"""Hosts that share networks through a key-value store: what is given out, and what store faults do to it."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.kv.host import Host, create
from tests.unit.memory_store import MemoryStore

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
from swarmnet.core.network.kvstore import cache
from swarmnet.core.network.kvstore.cache import HOSTS, KEYS, NETWORKS, ROOT
from swarmnet.core.network.kvstore.claims import ENDPOINTS, NAMES
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.kvstore import keyring, local_endpoints, presence, reaper, registry
from swarmnet.worker.network.kvstore.stores.store import Entry

Hosts = Callable[..., Coroutine[Any, Any, Host]]


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    monkeypatch.setattr(registry, "INITIALIZE_DELAY_S", 0.01)
    monkeypatch.setattr(registry, "_FIRST_RETRY_S", 0.01)
    monkeypatch.setattr(registry, "_LONGEST_RETRY_S", 0.02)
    monkeypatch.setattr(presence, "_RETRY_S", 0.01)
    monkeypatch.setattr(reaper, "_POLL_S", 0.01)
    monkeypatch.setattr(local_endpoints, "YIELD_S", 0.05)
    return MemoryStore()


@pytest.fixture
async def hosts(store: MemoryStore, tmp_path: Path) -> AsyncIterator[Hosts]:
    made: list[Host] = []

    async def make(number: int, *sealing: SecretBytes) -> Host:
        made.append(host := Host(store, tmp_path / str(number), number, sealing=sealing))
        await host.present()
        return host

    yield make
    for host in made:
        await host.close()


async def networks(host: Host) -> dict[str, types.Network]:
    return {each.name: each for each in (await host.service.list_networks(control.ListRequest())).networks}


async def test_networks_made_at_once_on_several_hosts_share_nothing(hosts: Hosts) -> None:
    several = [await hosts(number) for number in range(1, 4)]
    await asyncio.gather(*(create(host, f"n{i}-{at}") for i in range(8) for at, host in enumerate(several)))
    made = list((await networks(several[0])).values())
    assert len(made) == 24
    for given in ([n.vni for n in made], [n.index for n in made], [n.subnets[0].cidr for n in made]):
        assert len(set(given)) == 24
    assert {each.scope for each in made} == {"global"}


async def test_a_name_is_taken_once(hosts: Hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    results = await asyncio.gather(create(a, "blue"), create(b, "blue"), return_exceptions=True)
    assert [type(each) for each in results].count(AlreadyExists) == 1


async def test_an_endpoints_name_is_taken_once_and_free_again_when_it_ends(hosts: Hosts) -> None:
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
    await b.until(lambda: not any(blue in key for key in b.registry.cache.rows if key.startswith(NAMES)))
    await b.run("blue", "web")


async def test_addresses_taken_at_once_on_several_hosts_differ(hosts: Hosts) -> None:
    several = [await hosts(number) for number in range(1, 4)]
    await create(several[0], "blue")
    given = await asyncio.gather(*(host.run("blue") for _ in range(20) for host in several))
    assert len(set(given)) == 60


async def test_a_full_network_says_so_and_a_released_address_is_given_again(hosts: Hosts) -> None:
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


async def test_a_network_in_use_stays_and_one_that_leaves_takes_nobody_in(hosts: Hosts) -> None:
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


async def test_encryption_is_refused_at_creation_with_the_reason(hosts: Hosts) -> None:
    host = await hosts(1)
    with pytest.raises(FailedPrecondition, match=r"keys would come from managers.*the test has no keys"):
        await create(host, "secret", "encrypted")
    assert not await networks(host)


async def test_while_the_store_is_away_all_stays_and_nothing_changes(
    store: MemoryStore, hosts: Hosts
) -> None:
    a, b = await hosts(1), await hosts(2)
    network_id = await create(a, "blue")
    await b.run("blue", "web")
    await a.until(lambda: a.registry.cache.remote_endpoints(network_id, a.registry.host_id))
    store.away = True
    await a.until(lambda: not a.registry.connected.is_set())
    assert a.registry.cache.remote_endpoints(network_id, a.registry.host_id)
    with pytest.raises(Unavailable, match="cannot reach the cluster store"):
        await create(a, "red")
    with pytest.raises(Unavailable):
        await a.run("blue")
    store.away = False
    await a.until(a.registry.connected.is_set)
    await create(a, "red")


async def test_what_a_slow_store_did_without_saying_so_is_found_again_or_taken_back(
    store: MemoryStore, hosts: Hosts
) -> None:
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
    store: MemoryStore, hosts: Hosts, first: dict[str, str]
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    request = control.CreateNetworkRequest(name="blue", options=first, request_id="once")
    created = await host.service.create_network(request)
    assert await host.service.create_network(request) == created
    other = control.CreateNetworkRequest(name="red", options={"encrypted": ""}, request_id="once")
    with pytest.raises(InvalidArgument, match="already used"):
        await host.service.create_network(other)
    assert any(KEYS in key for key in store.rows) is bool(first)


async def test_a_store_that_comes_back_empty_is_given_everything_again(
    store: MemoryStore, hosts: Hosts
) -> None:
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


async def test_a_store_set_up_anew_by_others_is_left_alone(store: MemoryStore, hosts: Hosts) -> None:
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


async def test_a_lease_that_ran_out_hides_a_host_until_it_is_back_with_its_addresses(
    store: MemoryStore, hosts: Hosts
) -> None:
    a, b = await hosts(1), await hosts(2)
    network_id = await create(a, "blue")
    address = await b.run("blue", "web")
    b_id = b.registry.host_id
    await a.until(lambda: a.registry.cache.remote_endpoints(network_id, a.registry.host_id))
    await b.close()
    store.expire()
    await a.until(lambda: not a.registry.cache.remote_endpoints(network_id, a.registry.host_id))
    assert b_id in {each.id for each in a.registry.cache.hosts_on_network(network_id)}
    assert await a.run("blue") != address
    with pytest.raises(FailedPrecondition, match="silent and may still use its address"):
        await a.service.disconnect(local.DisconnectRequest(network="blue", name="web"))
    again = await hosts(2)
    assert again.registry.host_id == b_id
    await a.until(lambda: a.registry.cache.remote_endpoints(network_id, a.registry.host_id))


async def test_what_a_dead_host_had_is_free_and_what_is_left_of_it_is_its_own_again_if_it_returns(
    store: MemoryStore, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "SILENT_S", 0.05)
    a, b = await hosts(1), await hosts(2)
    await create(a, "small", subnet="10.9.0.0/29")
    lost, kept = await b.run("small", "web"), await b.run("small", "db")
    await b.close()
    store.expire()
    await a.until(lambda: [each.id for each in a.registry.cache.hosts.values()] == [a.registry.host_id])
    assert not any("/endpoints/" in key or "/names/" in key for key in store.rows)
    assert await a.run("small", "web") == lost

    with capture_logs() as told:
        again = await hosts(2)
        mine = {each.name: each for each in again.endpoints.by_id.values()}
        await again.until(lambda: again.endpoints.ending)
    assert {"task": mine["web"].task.meta.id, "log_level": "error"}.items() <= told[-1].items()
    await a.until(
        lambda: "db" in {each.name for each in a.registry.cache.endpoints_of_host(again.registry.host_id)}
    )
    assert mine["db"].task.attachments[0].address == kept
    assert again.endpoints.ending == {mine["web"].task.meta.id}


async def test_a_host_that_returns_while_it_is_taken_out_stays(
    store: MemoryStore, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue")
    await b.run("blue")
    await b.close()
    store.expire()
    await a.until(lambda: not a.registry.cache.is_present(b.registry.host_id))
    host, rows, delete = b.presence.host, a.registry.cache.rows, store.delete

    async def returning(key: str, *, expect: int) -> bool:
        if ENDPOINTS in key:
            assert await b.registry.put(f"{HOSTS}{host.index}", b"", expect=rows[f"{HOSTS}{host.index}"][1])
            await a.until(lambda: rows[f"{HOSTS}{host.index}"][0] == b"")
        return await delete(key, expect=expect)

    monkeypatch.setattr(store, "delete", returning)
    await reaper.Reaper(a.registry)._free(host)
    assert f"here/{ROOT}{HOSTS}{host.index}" in store.rows


async def test_a_claim_that_is_anothers_by_now_is_not_released(store: MemoryStore, hosts: Hosts) -> None:
    host = await hosts(1)
    await create(host, "blue")
    await host.run("blue")
    (key,) = (key for key in host.registry.cache.rows if key.startswith(ENDPOINTS))
    others = store.rows[f"here/{ROOT}{key}"] = Entry(b"another's", 1000)  # and no watch has told
    await host.registry.release(key)
    assert store.rows[f"here/{ROOT}{key}"] == others


async def test_an_address_given_away_by_force_ends_the_task_that_had_it(
    store: MemoryStore, hosts: Hosts
) -> None:
    a, b = await hosts(1), await hosts(2)
    await create(a, "small", subnet="10.9.0.0/29")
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


async def test_a_task_outlives_the_claims_that_a_restored_store_brings_back(
    store: MemoryStore, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_endpoints, "YIELD_S", 3600)
    a, b = await hosts(1), await hosts(2)
    network_id = await create(a, "blue")
    address = await a.run("blue", "web")
    (over,) = a.endpoints.by_id
    backup = dict(store.rows)
    a.endpoints.end(over)
    a.endpoints.remove(over)
    await b.until(lambda: not b.registry.cache.endpoints[network_id])
    assert await b.run("blue", "web") == address
    (task_id,) = b.endpoints.by_id
    a.held.add(over)  # so that b comes first
    store.restore(backup)
    await b.until(lambda: b.registry.cache.claims_of(a.registry.host_id))
    await b.endpoints._follow()
    a.held.clear()
    a.endpoints.wake()
    await b.until(lambda: list(b.registry.cache.claims_of(b.registry.host_id).values()) == [task_id] * 2)
    assert not b.endpoints.ending


async def test_watching_goes_on_when_changes_are_no_longer_kept(store: MemoryStore, hosts: Hosts) -> None:
    a, b = await hosts(1), await hosts(2)
    store.compact()
    await create(a, "blue")
    await b.until(lambda: b.registry.cache.networks.networks)


def acknowledge(host: Host, network_id: str) -> None:
    """As an agent whose kernel has all that it was given."""
    for keys in host.keyring.of([network_id]):
        current = next(each.number for each in keys.epochs if each.role == types.EPOCH_ROLE_CURRENT)
        installed = [each.number for each in keys.epochs]
        host.presence.report([dispatcher.ScopeReport(scope=network_id, installed=installed, sending=current)])


def live(host: Host, network_id: str) -> dict[int, bytes]:
    return {each.number: each.secret for keys in host.keyring.of([network_id]) for each in keys.epochs}


async def test_keys_are_sealed_in_the_store_and_rotate_when_all_hosts_have_them(
    store: MemoryStore, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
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
    told = (await anext(watch)).key_scope
    assert (told.meta.id, told.phase) == (network_id, types.ROTATION_PHASE_STABLE)
    assert told.meta.version > view.scope.meta.version  # so that `key rotate` never shows an earlier step
    await watch.aclose()


async def test_a_store_that_comes_back_from_a_backup_brings_no_earlier_key_back(
    store: MemoryStore, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """How far that key was used, nobody remembers any more."""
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


async def test_nobody_is_left_behind_in_a_rotation_because_of_a_clock(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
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


async def test_a_host_whose_clock_is_ahead_drops_no_keys_of_a_network_that_is_being_made(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    await host.keyring.create_keys("about to be")
    later = time.time() + 7200
    monkeypatch.setattr(time, "time", lambda: later)
    await host.keyring._drop_orphans()
    assert "about to be" in host.registry.cache.keys


async def test_keys_that_nobody_can_open_keep_no_others_from_rotating(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyring, "_LONGEST_WAIT_S", 0.01)
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=60, grace_s=0.01))
    a, b = await hosts(1, SecretBytes(bytes(32))), await hosts(2, SecretBytes(bytes(range(32))))
    closed = await create(b, "closed", "encrypted")
    await b.close()
    await b.keyring.rotate(closed)
    network_id = await create(a, "secret", "encrypted")
    await a.service.rotate_keys(control.RotateKeysRequest(ref="secret"))
    await a.until(lambda: list(live(a, network_id)) == [2])


async def test_what_makes_no_sense_in_the_store_harms_no_host(store: MemoryStore, hosts: Hosts) -> None:
    nonsense = b"\xff"
    for key in (f"{HOSTS}1", f"{HOSTS}x"):
        await store.put(f"here/{ROOT}{key}", nonsense, expect=0)
    host = await hosts(1)
    assert host.presence.host.index == 2
    network_id = await create(host, "blue")
    address = (await host.run("blue", "web")).partition("/")[0]
    store.rows[f"here/{ROOT}{ENDPOINTS}{network_id}/{address}"] = Entry(nonsense, 1000)
    store.compact()
    await host.until(lambda: host.registry.cache.invalid >= {f"{ENDPOINTS}{network_id}/{address}"})
    await host.endpoints._follow()
    assert not (await host.service.list_endpoints(local.ListEndpointsRequest(network="blue"))).endpoints
    assert (len(host.endpoints.by_id), host.endpoints.ending) == (1, set())


async def test_a_host_with_a_full_disk_goes_on_and_takes_no_new_endpoint(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as now:
        now.setattr(registry, "replace_file", full)
        a, b = await hosts(1), await hosts(2)
        await create(b, "blue")
        await a.until(lambda: a.registry.cache.networks.networks)
        with pytest.raises(ResourceExhausted, match="No space left"):
            await a.run("blue")
    await a.run("blue")
    await a.registry.save()
    assert b"blue" in (a.registry._cache_file.read_bytes())


async def test_a_memory_that_a_power_cut_has_damaged_is_made_anew(hosts: Hosts, tmp_path: Path) -> None:
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / "memory").write_bytes(bytes(100))
    assert (await hosts(1)).registry.host_id


async def test_keys_that_were_sealed_by_others_are_refused_and_nothing_is_sent(hosts: Hosts) -> None:
    a = await hosts(1, SecretBytes(bytes(32)))
    network_id = await create(a, "secret", "encrypted")
    b = await hosts(2, SecretBytes(bytes(range(32))))
    assert not b.keyring.of([network_id])
    assert "sealed with other --cluster-store-keys" in b.keyring.last_error


async def test_a_network_that_could_not_be_made_leaves_no_keys(
    store: MemoryStore, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await hosts(1, SecretBytes(bytes(32)))
    with monkeypatch.context() as impatient:
        impatient.setattr(keyring, "_ORPHAN_S", -1)
        await host.keyring.create_keys("given up before it was made")
        await host.until(lambda: not any("/keys/" in key for key in store.rows))
    await create(host, "secret", "encrypted")
    with pytest.raises(AlreadyExists):
        await create(host, "secret", "encrypted")
    assert sum("/keys/" in key for key in store.rows) == 1
    await host.service.remove_network(control.GetRequest(ref="secret"))
    assert not any("/keys/" in key for key in store.rows)
