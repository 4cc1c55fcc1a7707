"""Only an explicit act removes what a running host uses: lost keys, silent hosts and clones."""

import random
import shutil

import pytest
from tests.kv.host import create, is_leased
from tests.support.waiting import until
from tests.unit.worker.network.kvstore import acts
from tests.unit.worker.network.kvstore.acts import (
    KEY,
    address_of,
    id_of,
    overwrite,
    settled,
    silence,
    start,
    view,
)

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, ResourceExhausted
from swarmnet.core.network.keys.rotation import Terms
from swarmnet.core.network.kvstore import contents, holders
from swarmnet.core.network.kvstore.records import (
    ENDPOINTS,
    HOSTS,
    KEYS,
    NAMES,
    NETWORKS,
    is_retained,
)
from swarmnet.core.network.kvstore.sealing import read_scope
from swarmnet.worker.migrations.store_records import new_record
from swarmnet.worker.network.kvstore import keyring
from swarmnet.worker.network.kvstore.assignment import network_assignment


def traffic(host):
    """Return everything from the store that a host's packets and lookups depend on."""
    own = host.endpoints.by_id.values()
    assigned = network_assignment(host.registry.cache, host.presence.host, own, host.keyring.of)
    return assigned, {id_: view(host, id_) for id_ in assigned.networks}


def record_changes(host):
    """Return a list that receives each state of the host's traffic that differs from the present one."""
    before, changes, apply = traffic(host), [], host.registry.cache.apply

    def applying(*arguments, **options):
        apply(*arguments, **options)
        if (now := traffic(host)) != before:
            changes.append(now)

    host.registry.cache.apply = applying
    return changes


async def cluster(store, hosts):
    """Return two running hosts, beside a silent one. Each has a container and a process."""
    a, b, silent = [await hosts(number, KEY) for number in (1, 2, 3)]
    blue = await create(a, "blue", "encrypted")
    for number, each in enumerate((a, b, silent)):
        await start(each, "blue", f"web-{number}")
        await each.run("blue", f"job-{number}")
        acts.acknowledge(each, blue)
    await a.until(lambda: len(a.registry.cache.pair_keys.get((blue, 1), ())) == 3)
    await a.until(lambda: sum(each.serving for each in a.registry.cache.interfaces[blue].values()) == 6)
    await silence(store, silent, a, b)
    await settled(store, a, b)
    return a, b


async def written_back(store, keys, *hosts):
    await hosts[0].until(lambda: acts.contents(store).keys() >= set(keys))
    await settled(store, *hosts)


async def test_each_deleted_key_is_written_back_and_never_missed(store, hosts):
    a, b = await cluster(store, hosts)
    keys, changes = sorted(acts.contents(store)), [record_changes(each) for each in (a, b)]
    assert {key.partition("/")[0] for key in keys} == {
        "networks",
        "hosts",
        "present",
        "endpoints",
        "names",
        "keys",
        "keeper",
    }
    for key in keys:
        await overwrite(store, key, None)
        await written_back(store, keys, a, b)
    assert changes == [[], []]


@pytest.mark.parametrize("seed", ["at once", 1, 2, 3])
async def test_all_deleted_keys_are_written_back_and_never_missed(store, hosts, seed):
    a, b = await cluster(store, hosts)
    keys, changes = sorted(acts.contents(store)), [record_changes(each) for each in (a, b)]
    if seed == "at once":
        store.delete_all()
    else:
        for key in random.Random(seed).sample(keys, len(keys)):
            await overwrite(store, key, None)
    await written_back(store, keys, a, b)
    assert changes == [[], []]
    new = await hosts(4, KEY)
    await start(new, "blue", "late")
    assert len(next(iter(traffic(new)[1].values()))) == 6


async def test_records_of_an_older_release_end_with_their_keys_unless_all_are_lost(store, hosts):
    host = await hosts(1)
    blue = await create(host, "blue")
    old = shared.SharedHost(id="old", index=9, data_path_address="192.0.2.9")
    await overwrite(store, f"{HOSTS}9", old.SerializeToString())
    for address in ("10.0.0.8", "10.0.0.9"):
        record = new_record(address, "old", "", pid=1)
        record.task.attachments.add(network_id=blue, address=f"{address}/24")
        await overwrite(store, f"{ENDPOINTS}{blue}/{address}", record.SerializeToString())
    await overwrite(store, f"{ENDPOINTS}{blue}/10.0.0.8", None)
    await settled(store, host)
    assert list(view(host, blue)) == ["10.0.0.9"]
    keys = list(acts.contents(store))
    store.delete_all()
    await written_back(store, keys, host)
    assert list(view(host, blue)) == ["10.0.0.9"]


async def test_host_that_missed_every_removal_writes_nothing_back(store, hosts):
    a, absent, gone = await hosts(1, KEY), await hosts(2, KEY), await hosts(3, KEY)
    blue, red = await create(a, "blue"), await create(a, "red", "encrypted")
    ended, _ = await start(a, "blue", "web"), await gone.run("blue", "db")
    await settled(store, a, absent)
    await absent.registry.save()
    await silence(store, absent, a)
    await silence(store, gone, a)
    a.endpoints.remove(ended)
    await a.service.remove_host(id_of(gone))
    await a.service.remove_network(control.GetRequest(ref=red))
    await a.until(lambda: not a.registry.cache.claimants)
    await silence(store, a)

    returned = await hosts(2, KEY)
    await settled(store, returned)
    assert not view(returned, blue)
    assert not [key for key in acts.contents(store) if key.startswith((ENDPOINTS, NAMES, KEYS))]
    assert sorted(each.hostname for each in returned.registry.cache.hosts.values()) == ["h1", "h2"]


async def test_restored_store_does_not_bring_back_an_ended_endpoint(store, hosts):
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue", subnet="10.9.0.0/29")
    ended = await start(a, "blue", "old", address="10.9.0.5")
    await b.until(lambda: view(b, blue) == {"10.9.0.5": ("old",)})
    backup = {key: row for key, row in store.rows.items() if not is_leased(key.removeprefix(acts.PREFIX))}
    a.endpoints.remove(ended)
    await b.until(lambda: not view(b, blue))
    await start(b, "blue", "new", address="10.9.0.5")
    await start(a, "blue", "client")
    await a.until(lambda: view(a, blue) == {"10.9.0.5": ("new",)})
    keys, changes = list(acts.contents(store)), record_changes(a)
    store.restore(backup)
    await written_back(store, keys, a, b)
    assert (changes, b.endpoints.ending) == ([], set())
    assert view(await hosts(3), blue)["10.9.0.5"] == ("new",)


async def test_new_host_does_not_start_a_second_cluster_on_the_remains_of_one(store, hosts):
    first = await hosts(1)
    await first.registry.save()
    await silence(store, first)
    await overwrite(store, NETWORKS, None)
    new = await hosts(2, wait=False)
    await until(lambda: "has lost its networks" in new.registry.last_error)
    await hosts(1)
    await new.present()
    assert new.registry.cache.networks.cluster_id == first.registry.cache.networks.cluster_id


async def test_silent_host_keeps_its_addresses_until_the_network_is_full(store, hosts, monkeypatch):
    a, b = await hosts(1), await hosts(2)
    small = await create(a, "small", subnet="10.9.0.0/29")
    kept, lost = await start(b, "small", "db"), await start(b, "small", "web")
    b.endpoints.set_state(lost, shared.SharedEndpoint.STOPPED)
    await a.until(lambda: view(a, small).get("10.9.0.2") == ("db",))
    await a.until(lambda: any(map(is_retained, a.registry.cache.endpoints[small].values())))
    await b.registry.save()
    await silence(store, b, a)
    for _ in range(3):
        await a.run("small")
    with pytest.raises(ResourceExhausted):  # its worker may only be restarting
        await a.run("small")

    monkeypatch.setattr(contents, "SILENT_S", 1e-9)
    assert set(view(await hosts(3), small)) >= {"10.9.0.2", "10.9.0.3"}
    assert await a.run("small") == "10.9.0.3/29"
    assert view(a, small) == {"10.9.0.2": ("db",)}
    again = await hosts(2)
    await again.until(lambda: again.endpoints.ending)
    assert (again.endpoints.ending, address_of(again, kept)) == ({lost}, "10.9.0.2")


async def test_name_of_a_long_silent_host_can_be_taken(store, hosts, monkeypatch):
    a, b = await hosts(1), await hosts(2)
    blue = await create(a, "blue")
    await b.run("blue", "web")
    other = await b.run("blue", "db")
    await silence(store, b, a)
    with pytest.raises(AlreadyExists):
        await a.run("blue", "web")
    monkeypatch.setattr(contents, "SILENT_S", 1e-9)
    await a.run("blue", "web")
    assert [f"{each}/24" for each in view(a, blue)] == [other]


async def test_only_a_silent_host_without_endpoints_expires(store, hosts, monkeypatch):
    a, busy, idle = await hosts(1), await hosts(2), await hosts(3)
    await create(a, "blue")
    await busy.run("blue")
    await silence(store, busy, a)
    await silence(store, idle, a)
    monkeypatch.setattr(contents, "SILENT_S", 1e-9)
    await a.until(lambda: a.registry.cache.host_of(id_of(idle)) is None)
    assert a.registry.cache.claims_of(id_of(busy))
    assert a.registry.cache.host_of(id_of(busy)) is not None


@pytest.mark.parametrize("whole_host", [False, True])
async def test_freed_endpoint_stays_away_until_its_host_returns(store, hosts, whole_host):
    a, b, c = await hosts(1, KEY), await hosts(2, KEY), await hosts(3, KEY)
    blue = await create(a, "blue")
    await b.run("blue", "web")
    with pytest.raises(FailedPrecondition, match="is not silent"):
        await a.service.remove_host(id_of(b))
    await silence(store, b, a, c)
    request = local.DisconnectRequest(network="blue", name="web")
    with pytest.raises(FailedPrecondition, match="silent and may still use its address"):
        await a.service.disconnect(request)
    request.force = True
    await (a.service.remove_host(id_of(b)) if whole_host else a.service.disconnect(request))
    await settled(store, a, c)
    assert not view(c, blue)
    assert (c.registry.cache.host_of(id_of(b)) is None) is whole_host
    await hosts(2, KEY)
    await c.until(lambda: view(c, blue) and c.registry.cache.hosts_on_network(blue))


async def test_endpoint_ends_if_its_network_was_removed_while_its_host_was_silent(store, hosts):
    a, b = await hosts(1), await hosts(2)
    await create(a, "blue")
    await b.run("blue")
    await silence(store, b, a)
    await a.service.remove_host(id_of(b))
    await a.service.remove_network(control.GetRequest(ref="blue"))
    again = await hosts(2)
    await again.until(lambda: again.endpoints.ending)
    assert not any(key.startswith(ENDPOINTS) for key in acts.contents(store))


async def rotating(store, hosts, monkeypatch):
    """Return a host, and the id of an encrypted network on which another host has gone silent."""
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=1e-6, grace_s=0.01))
    monkeypatch.setattr(keyring, "_LONGEST_WAIT_S", 0.01)
    a, b = await hosts(1, KEY), await hosts(2, KEY)
    blue = await create(a, "blue", "encrypted")
    for each in (a, b):
        await each.run("blue")
        acts.acknowledge(each, blue)
    await a.until(lambda: len(a.registry.cache.pair_keys.get((blue, 2), ())) == 2)
    await silence(store, b, a)
    return a, id_of(b), blue


async def make_due(host, network_id):
    """Bring the next scheduled rotation forward, by compare-and-swap beside the host's own writes."""
    is_written = False
    while not is_written:
        scope = read_scope(host.registry.cache.keys[network_id])
        scope.due_at.FromSeconds(1)
        secrets = {number: each.secret for number, each in acts.live(host, network_id).items()}
        version = host.registry.cache.version_of(KEYS + network_id)
        is_written = await host.keyring._put(scope, secrets, create=0, expect=version)


async def test_scheduled_rotation_waits_for_a_silent_host_until_an_operator_rotates(
    store, hosts, monkeypatch
):
    monkeypatch.setattr(holders, "BRIEF_SILENCE_S", 1e-9)
    a, silent_id, blue = await rotating(store, hosts, monkeypatch)
    await make_due(a, blue)
    await a.until(lambda: len(acts.live(a, blue)) == 2)
    acts.acknowledge(a, blue)
    await a.until(lambda: 2 in a.keyring.holders(blue)[1][id_of(a)].installed)
    await a.keyring._advance(blue)  # the ordinary deadline has long passed
    (keys,) = (await a.service.list_keys(control.ListKeysRequest())).keys
    assert (list(keys.waiting_for), keys.scope.epochs[0].role) == ([silent_id], types.EPOCH_ROLE_CURRENT)

    await a.service.rotate_keys(control.RotateKeysRequest())
    await acts.rotated(blue, 3, a)
    await make_due(a, blue)  # the host is cut off now, so there is nothing to wait for
    await acts.rotated(blue, 4, a)


async def test_requested_rotation_waits_for_a_host_that_is_silent_only_briefly(store, hosts, monkeypatch):
    monkeypatch.setattr(holders, "BRIEF_SILENCE_S", 3600)
    a, silent_id, blue = await rotating(store, hosts, monkeypatch)
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=3600, grace_s=0.01))
    await a.service.rotate_keys(control.RotateKeysRequest())
    await a.until(lambda: len(acts.live(a, blue)) == 2)
    (keys,) = (await a.service.list_keys(control.ListKeysRequest())).keys
    assert silent_id in keys.waiting_for
    monkeypatch.setattr(holders, "BRIEF_SILENCE_S", 1e-9)
    await acts.rotated(blue, 2, a)


async def cloned(store, hosts, tmp_path):
    """Return a host whose disk was copied to disk 9."""
    original = await hosts(1, ttl_s=3600)
    await create(original, "blue")
    await original.run("blue", "web")
    await original.registry.save()
    shutil.copytree(tmp_path / "1", tmp_path / "9")
    return original


async def refused(host):
    await until(lambda: "has this host's id" in host.presence.last_error)


@pytest.mark.parametrize("number", [9, 1], ids=["own address", "copied address"])
async def test_clone_is_refused_before_it_writes(store, hosts, tmp_path, number):
    await settled(store, await cloned(store, hosts, tmp_path))
    writes, before = store.writes, acts.contents(store)
    clone = await hosts(number, disk=9, wait=False, has_address=number == 9)
    clone.endpoints.by_id.clear()  # its processes were not copied
    await refused(clone)
    for change in (create(clone, "red"), clone.run("blue")):
        with pytest.raises(FailedPrecondition, match=r"h1 at 192\.0\.2\.1 has this host's id"):
            await change
    assert (store.writes, acts.contents(store), clone.presence.host.index) == (writes, before, 0)


async def test_clone_is_refused_while_an_original_that_went_on_is_silent(store, hosts, tmp_path):
    original = await cloned(store, hosts, tmp_path)
    await original.run("blue", "late")
    await silence(store, original)
    before = acts.contents(store)
    await refused(await hosts(9, wait=False))
    assert acts.contents(store) == before


async def test_clone_stays_refused_when_the_lease_of_a_live_original_ends(store, hosts, tmp_path):
    original = await cloned(store, hosts, tmp_path)
    clone = await hosts(9, wait=False, ttl_s=1e-6)
    await until(lambda: clone.presence._registration._is_clone)
    await silence(store, original, clone)
    with pytest.raises(FailedPrecondition, match="has this host's id"):
        await clone.presence._registration.write()


async def test_host_that_has_moved_registers_once_its_old_lease_ends(store, hosts):
    before, other = await hosts(1), await hosts(2)
    await before.registry.save()
    lease = before.presence.lease
    await before.close()
    moved = await hosts(7, disk=1, wait=False, ttl_s=3600)
    await refused(moved)
    store.end(lease)
    await other.until(lambda: other.registry.cache.host_of(id_of(before)).data_path_address == "192.0.2.7")


async def test_lease_survives_failed_renewals(store, hosts):
    host = await hosts(1)
    lease = host.presence.lease
    store.away = True
    await host.until(lambda: not host.registry.connected.is_set())
    await until(lambda: store.refused_renewals > 1)
    store.away = False
    await host.until(host.registry.connected.is_set)
    await host.run(await create(host, "blue"))
    assert list(store.leases) == [lease]
