"""Cluster stores and saved copies that released versions wrote (tests/released_state) open and upgrade."""

from itertools import permutations

import pytest
from tests.kv.host import new_public_key
from tests.released_state.record_store import HOSTS, Recording, has_pair_keys, has_ranges_and_ipv6
from tests.released_state.releases import RELEASES

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key
from swarmnet.core.network.keys.epoch_pair_keys import decode
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.kvstore.records import NETWORKS, ROOT, is_command, is_container
from swarmnet.core.network.kvstore.sealing import parse_keys, read_scope
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.kvstore.registration import Registration
from swarmnet.worker.network.kvstore.stores.store import ABSENT


@pytest.fixture
async def recorded(release, store) -> Recording:
    recording = Recording.load(release)
    for key, value in recording.store.items():
        await store.put(f"here/{ROOT}{key}", value, expect=ABSENT)
    return recording


@pytest.fixture
def upgrade(recorded, hosts, tmp_path, monkeypatch):
    """A function that starts today's code on a recorded host's disk, at that host's address."""

    def register(registry, host, *others, **options):
        host.data_path_address = record_of(recorded, host.hostname).data_path_address
        return Registration(registry, host, *others, **options)

    monkeypatch.setattr("tests.kv.host.Registration", register)

    async def start(name, **options):
        number = 1 + HOSTS.index(name)
        (folder := tmp_path / str(number)).mkdir()
        (folder / "memory").write_bytes(recorded.saved_copies[name])
        return await hosts(number, *parse_keys(recorded.key_file), **options)

    return start


def record_of(recorded: Recording, hostname: str) -> shared.SharedHost:
    stored = (value for key, value in recorded.store.items() if key.startswith("hosts/"))
    (host,) = (each for each in map(shared.SharedHost.FromString, stored) if each.hostname == hostname)
    return host


def check_contents(host, recorded: Recording, release: str) -> None:
    cache = host.registry.cache
    assert not cache.invalid | cache.unauthentic
    assert cache.persistent_entries().keys() >= recorded.store.keys()
    networks = {each.name: each for each in cache.networks.networks}
    assert {name: (each.encrypted, each.internal) for name, each in networks.items()} == {
        "open": (False, False),
        "private": (True, True),
    }
    assert dict(networks["open"].labels) == {"team": "a"}
    first, *others = networks["open"].subnets
    assert first.cidr == "10.7.0.0/24"
    if has_ranges_and_ipv6(release):
        assert (first.gateway, first.ip_range) == ("10.7.0.254", "10.7.0.128/25")
        assert [each.cidr for each in others] == ["fd00:7::/64"]

    endpoints = [each for on_network in cache.endpoints.values() for each in on_network.values()]
    assert not any(map(is_container, endpoints))
    assert [each.name for each in endpoints if is_command(each)] == ["guest"]
    attached = {e.name: e.task.attachments[0].address.partition("/")[0] for e in endpoints if e.pid}
    assert attached == recorded.addresses


def check_secrets(host, recorded: Recording, release: str) -> None:
    """Check that the recorded epoch still gives the keys that the release had installed in the kernel."""
    (scope,) = host.keyring.of(host.registry.cache.network_ids)
    epoch = scope.epochs[0]
    derivation, pair_secret = types.KEY_DERIVATION_EPOCH, None
    if has_pair_keys(release):
        own = PairKey(SecretBytes(recorded.private_pair_keys["2"]))
        published = decode(epoch.pair_keys)[record_of(recorded, "h2").index]
        derivation, pair_secret = types.KEY_DERIVATION_PAIRS, own.secret_with(published)
    assert (epoch.number, epoch.derivation) == (2, derivation)
    secret = EpochSecret(scope.scope, epoch.number, SecretBytes(epoch.secret))
    ids = [record_of(recorded, name).id for name in HOSTS]
    derived = {esp_key(secret, *ends, pair_secret).reveal() for ends in permutations(ids)}
    assert derived <= set(recorded.sa_keys.values())


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("is_reachable", [True, False])
async def test_upgraded_host_keeps_its_identity_endpoints_and_keys(
    release, recorded, upgrade, store, is_reachable
) -> None:
    store.away = not is_reachable
    host, before = await upgrade("h1", wait=is_reachable), record_of(recorded, "h1")
    assert (host.registry.host_id, host.presence.host.index) == (before.id, before.index)
    assert {each.name for each in host.endpoints.by_id.values()} == {"web-open", "web-private"}
    check_contents(host, recorded, release)
    check_secrets(host, recorded, release)


@pytest.mark.parametrize("release", RELEASES)
async def test_new_host_reads_the_whole_store(release, recorded, hosts) -> None:
    host = await hosts(3, *parse_keys(recorded.key_file))
    check_contents(host, recorded, release)
    check_secrets(host, recorded, release)
    assert (await host.run("open")).partition("/")[0] not in recorded.addresses.values()


@pytest.mark.parametrize("release", [each for each in RELEASES if has_pair_keys(each)])
async def test_authentication_and_pair_keys_stay_on_after_the_first_upgrade(recorded, upgrade) -> None:
    host = await upgrade("h1")
    cache = host.registry.cache
    (network_id,) = cache.keys
    await host.keyring.rotate(network_id)
    await host.until(lambda: read_scope(cache.keys[network_id]).epochs[-1].number == 3)
    assert read_scope(cache.keys[network_id]).epochs[-1].derivation == types.KEY_DERIVATION_PAIRS
    assert cache.authenticates
    before = shared.SharedNetworks.FromString(recorded.store[NETWORKS])
    assert cache.networks.authentication == before.authentication


@pytest.mark.parametrize("release", [each for each in RELEASES if not has_pair_keys(each)])
async def test_authentication_and_pair_keys_start_after_the_last_upgrade(
    release, recorded, upgrade, store
) -> None:
    first = await upgrade("h1")
    cache = first.registry.cache
    (network_id,) = cache.keys
    await first.until(lambda: [each.hostname for each in cache.hosts_without_tags()] == ["h2"])
    await first.keyring.rotate(network_id)  # its first step shows that the keeper has run
    await first.until(lambda: read_scope(cache.keys[network_id]).epochs[-1].number == 3)
    assert not shared.SharedNetworks.FromString(store.rows[f"here/{ROOT}{NETWORKS}"].value).authentication
    assert not read_scope(cache.keys[network_id]).paired_from

    both = first, await upgrade("h2")
    for host in both:
        host.presence.publish_pair_keys({(network_id, 4): new_public_key()})  # as its agent would
    for host in both:
        await host.until(lambda own=host.registry.cache: read_scope(own.keys[network_id]).paired_from)
        assert host.registry.cache.authenticates
        assert read_scope(host.registry.cache.keys[network_id]).paired_from == 4
        check_contents(host, recorded, release)
        check_secrets(host, recorded, release)
