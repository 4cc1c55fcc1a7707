"""Authenticated records and pair keys: the switch, forgery and replay, and the replacement of the key."""

import pytest
from tests.kv.host import create, new_public_key
from tests.support.waiting import until
from tests.unit.worker.network.kvstore import acts
from tests.unit.worker.network.kvstore.acts import (
    KEY,
    NEW_KEY,
    id_of,
    live,
    overwrite,
    settled,
    silence,
    start,
    view,
)

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1.types_pb2 import KEY_DERIVATION_EPOCH, KEY_DERIVATION_PAIRS
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.keys.epoch_pair_keys import decode
from swarmnet.core.network.keys.rotation import Terms
from swarmnet.core.network.kvstore import changes
from swarmnet.core.network.kvstore.cache import StoreCache
from swarmnet.core.network.kvstore.records import ENDPOINTS, HOSTS, KEYS, NETWORKS, PRESENT, parse
from swarmnet.core.network.kvstore.sealing import read_scope, seal
from swarmnet.core.network.kvstore.tags import Tags
from swarmnet.worker.network.kvstore import keyring


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=3600, grace_s=0.01))


async def cluster(store, hosts):
    a, b = await hosts(1, KEY), await hosts(2, KEY)
    blue = await create(a, "blue", "encrypted")
    await start(a, "blue", "client")
    await b.until(lambda: view(b, blue))
    web = await start(b, "blue", "web")
    await acts.rotated(blue, 1, a, b)
    await a.until(lambda: view(a, blue) == {"10.0.0.3": ("web",)})
    await a.until(
        lambda: len(decode(live(a, blue)[1].pair_keys)) == 2 and len(a.keyring.holders(blue)[1]) == 2
    )
    await settled(store, a, b)
    return a, b, blue, web


async def test_new_cluster_authenticates_and_uses_pair_keys_from_the_start(store, hosts):
    a, b, blue, _ = await cluster(store, hosts)
    published = {
        (e.epoch, h.presence.host.index): e.key for h in (a, b) for e in h.presence.host.epoch_pair_keys
    }
    assert a.registry.cache.authenticates
    assert live(a, blue)[1].derivation == KEY_DERIVATION_PAIRS
    assert decode(live(a, blue)[1].pair_keys) == {1: published[1, 1], 2: published[1, 2]}


async def test_both_switch_on_once_the_last_host_has_the_key_file(store, hosts):
    last, a = await hosts(3), await hosts(1, KEY)
    blue = await create(a, "blue", "encrypted")
    plain = await create(a, "plain")
    await a.run("blue")
    await last.run("plain", "old")
    await silence(store, last, a)
    await a.keyring._advance_all()
    assert [each.hostname for each in a.registry.cache.hosts_without_tags()] == ["h3"]
    assert (a.registry.cache.authenticates, live(a, blue)[1].derivation) == (False, KEY_DERIVATION_EPOCH)

    acts.acknowledge(a, blue)
    upgraded = await hosts(3, KEY)
    await a.until(lambda: len(live(a, blue)) == 2)
    assert [each.derivation for each in live(a, blue).values()] == [
        KEY_DERIVATION_EPOCH,
        KEY_DERIVATION_PAIRS,
    ]
    await acts.rotated(blue, 2, a)
    await upgraded.until(lambda: upgraded.registry.cache.authenticates)
    assert (len(view(a, plain)), a.registry.cache.unauthentic) == (1, set())


def forgeries(store, blue):
    """Return, by a description, a key and a value that would redirect traffic or weaken its encryption."""
    stored = {key: parse(key, value) for key, value in acts.contents(store).items()}

    def changed(key, change):
        record = type(stored[key]).FromString(stored[key].SerializeToString())
        change(record)
        return key, record.SerializeToString()

    def unencrypt(table):
        table.revision, table.networks[0].encrypted = 1000, False

    def switch_off(table):
        table.revision, table.authentication, table.tag = 1000, "", b""

    def move(record):
        record.task.attachments[0].address = "10.0.0.99/24"

    scope = read_scope(stored[KEYS + blue])
    scope.epochs[0].number, scope.paired_from = 9, 0
    web, other_key = f"{ENDPOINTS}{blue}/10.0.0.3", Tags([NEW_KEY])
    thief = shared.SharedHost(id="thief", index=7, data_path_address="192.0.2.66")
    return {
        "address": changed(f"{HOSTS}2", lambda e: setattr(e, "data_path_address", "192.0.2.66")),
        "no pair key": changed(f"{HOSTS}2", lambda e: e.ClearField("pair_key")),
        "pair key": changed(f"{HOSTS}2", lambda e: setattr(e.epoch_pair_keys[0], "key", new_public_key())),
        "host": (f"{HOSTS}7", other_key.serialize(stored[NETWORKS].cluster_id, f"{HOSTS}7", thief)),
        "other cluster": (f"{HOSTS}7", Tags([KEY]).serialize("staging", f"{HOSTS}7", thief)),
        "owner": changed(web, lambda e: setattr(e.task, "node_id", "thief")),
        "names": changed(web, lambda e: e.task.attachments[0].names.append("db")),
        "endpoint": (f"{ENDPOINTS}{blue}/10.0.0.99", changed(web, move)[1]),
        "presence": (f"{PRESENT}7", acts.contents(store)[f"{PRESENT}2"]),
        "plaintext": changed(NETWORKS, unencrypt),
        "switch": changed(NETWORKS, switch_off),
        "keys": (KEYS + blue, seal([NEW_KEY], scope, {9: bytes(32)}, bytes(12)).SerializeToString()),
    }


async def test_forged_record_changes_nothing_and_is_overwritten(store, hosts):
    a, b, blue, _ = await cluster(store, hosts)
    for what, (key, value) in forgeries(store, blue).items():
        cache, is_new = a.registry.cache, key not in a.registry.cache.values
        believed = dict(cache.values)
        await overwrite(store, key, value)
        await a.until(lambda key=key: key in a.registry.cache.unauthentic)
        assert (cache.values, cache.authenticates) == (believed, True), what
        await settled(store, a, b)
        assert (acts.contents(store)[key] == value) is is_new, what


async def test_restarted_and_new_hosts_ignore_forgeries_in_a_store_without_the_switch(store, hosts, tmp_path):
    a, b, blue, _ = await cluster(store, hosts)
    forged = forgeries(store, blue)
    await silence(store, a)
    await silence(store, b)
    for what in ("switch", "host", "endpoint"):
        await overwrite(store, *forged[what])
    new = await hosts(3, KEY, wait=False)  # the network's sealed keys tell it
    keys = {forged[what][0] for what in ("switch", "host", "endpoint")}
    await new.until(lambda: new.registry.cache.unauthentic >= keys)
    await new.registry.save()
    await new.close()

    await overwrite(store, KEYS + blue, None)
    (tmp_path / "3" / "memory").write_bytes(b"")  # as after a power cut
    again = await hosts(3, KEY, wait=False)
    await again.until(lambda: again.registry.cache.unauthentic >= keys)
    assert not again.registry.cache.networks.networks


async def test_host_never_vouches_for_a_table_that_it_cannot_verify(store, hosts):
    await hosts(2)  # it keeps authentication off
    host = await hosts(1, KEY)
    table = await host.registry.networks()
    table.revision, table.authentication = 1000, "copied from a cluster"
    await overwrite(store, NETWORKS, table.SerializeToString())
    with pytest.raises(FailedPrecondition, match="authenticates its records"):
        await create(host, "blue")
    assert acts.contents(store)[NETWORKS] == table.SerializeToString()


async def test_replayed_records_change_nothing(store, hosts):
    a, b, blue, web = await cluster(store, hosts)
    recorded = {key: value for key, value in acts.contents(store).items() if not key.startswith(PRESENT)}
    b.endpoints.remove(web)
    await a.leases.rename(next(iter(a.endpoints.by_id)), ["renamed"])
    await create(a, "red")
    await a.service.rotate_keys(control.RotateKeysRequest(ref="blue"))
    await acts.rotated(blue, 2, a, b)
    await a.until(lambda: not view(a, blue) and view(b, blue) == {"10.0.0.2": ("renamed",)})
    observer = StoreCache([KEY])
    observer.apply({key: (value, 1) for key, value in acts.contents(store).items()}, 0, whole=True)
    believed = dict(observer.values)
    observer.apply({key: (value, 2) for key, value in recorded.items()}, 0)
    assert observer.values == believed
    assert observer.damaged == recorded.keys() - {"keeper"}


async def test_records_of_a_long_removed_host_displace_no_live_ones(store, hosts, monkeypatch):
    monkeypatch.setattr(changes, "_MAX_FREED", 1)
    a, removed = await hosts(1, KEY), await hosts(2, KEY)
    blue = await create(a, "blue")
    await start(removed, "blue", "old", address="10.0.0.9")
    await a.until(lambda: view(a, blue) == {"10.0.0.9": ("old",)})
    recorded = {key: acts.contents(store)[key] for key in (f"{HOSTS}2", f"{ENDPOINTS}{blue}/10.0.0.9")}
    for each in (removed, await hosts(3, KEY)):  # the second removal displaces the evidence of the first
        await silence(store, each, a)
        await a.service.remove_host(id_of(each))
    new = await hosts(4, KEY)
    await start(new, "blue", "new", address="10.0.0.9")
    await a.until(lambda: view(a, blue) == {"10.0.0.9": ("new",)})
    await new.close()
    for key, value in recorded.items():
        await overwrite(store, key, value)
    await a.until(lambda: all(a.registry.cache.stored[key][0] == value for key, value in recorded.items()))
    assert (view(a, blue), a.registry.cache.hosts[2].hostname) == ({"10.0.0.9": ("new",)}, "h4")


async def test_epoch_from_an_older_release_still_uses_pair_keys(store, hosts):
    a, _, blue, _ = await cluster(store, hosts)
    scope = read_scope(a.registry.cache.keys[blue])
    scope.epochs[0].number = 2
    scope.epochs[0].ClearField("derivation")
    await overwrite(store, KEYS + blue, seal([KEY], scope, {2: bytes(32)}, bytes(12)).SerializeToString())
    await a.until(lambda: 2 in live(a, blue))
    assert live(a, blue)[2].derivation == KEY_DERIVATION_PAIRS


@pytest.mark.parametrize(
    ("keys", "reason"), [((), "it has no key file"), ((NEW_KEY,), "have no key for them")]
)
@pytest.mark.parametrize("number", [2, 3], ids=["member", "new host"])
async def test_host_without_the_key_is_refused_and_writes_nothing(store, hosts, keys, reason, number):
    a, b, _, _ = await cluster(store, hosts)
    await b.registry.save()
    await silence(store, b, a)
    writes = store.writes
    host = await hosts(number, *keys, wait=False)
    await until(lambda: reason in host.presence.last_error)
    with pytest.raises(FailedPrecondition, match=reason):
        await host.run("blue")
    assert store.writes == writes


async def test_both_survive_the_replacement_of_the_key(store, hosts):
    *running, blue, _ = await cluster(store, hosts)

    async def restart_each(*keys):
        for at, old in enumerate(running):
            await old.registry.save()
            await old.close()
            running[at] = host = await hosts(at + 1, *keys)
            await until(lambda host=host: is_retagged(host, keys[0]))
            await settled(store, *running)
            assert [len(view(each, blue)) for each in running] == [1, 1]
            assert not any(each.registry.cache.unauthentic for each in running)

    def is_retagged(host, key):
        cache, stored = host.registry.cache, acts.contents(store)
        own = (NETWORKS, f"{HOSTS}{host.presence.host.index}", *cache.claims_of(id_of(host)))
        return all(Tags([key]).is_valid(cache.networks.cluster_id, each, stored[each]) for each in own)

    await restart_each(KEY, NEW_KEY)
    await restart_each(NEW_KEY, KEY)
    await running[0].service.rotate_keys(control.RotateKeysRequest())
    await acts.rotated(blue, 2, *running)
    await restart_each(NEW_KEY)
    new = await hosts(3, NEW_KEY)
    assert (len(view(new, blue)), new.registry.cache.unauthentic) == (2, set())
    assert live(new, blue)[2].derivation == KEY_DERIVATION_PAIRS
