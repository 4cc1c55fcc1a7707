"""What users and faults do to store-mode hosts on an in-memory store."""

from tests.kv.host import new_public_key

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.kvstore.records import ROOT
from swarmnet.core.network.leases import Key, Want
from swarmnet.core.secret import SecretBytes

PREFIX = f"here/{ROOT}"
KEY, NEW_KEY = SecretBytes(bytes(32)), SecretBytes(bytes(range(32)))


def id_of(host):
    return host.registry.host_id


async def start(host, network, *names, address=""):
    """Start a container, and return the id of its lease."""
    id_ = await host.leases.acquire(Want(Key("cni", names[0], "eth0"), network, names, address))
    host.endpoints.set_state(id_, shared.SharedEndpoint.RUNNING)
    return id_


def address_of(host, id_):
    return host.endpoints.by_id[id_].task.attachments[0].address.partition("/")[0]


def view(host, network_id):
    """Return the names of each of the other hosts' addresses."""
    return {str(each.ip): each.names for each in host.discovery.endpoints(network_id)}


async def silence(store, host, *others):
    """Stop a host's worker, and wait until the others have seen its lease end."""
    lease = host.presence.lease
    await host.close()
    store.end(lease)
    for each in others:
        await each.until(lambda each=each: not each.registry.cache.is_present(id_of(host)))


def contents(store):
    return {key.removeprefix(PREFIX): row.value for key, row in store.rows.items()}


async def overwrite(store, key, value):
    """Write or delete a key as someone with access to the store but without a worker."""
    version = store.rows[PREFIX + key].version if PREFIX + key in store.rows else 0
    if value is None:
        await store.delete(PREFIX + key, expect=version)
    else:
        await store.put(PREFIX + key, value, expect=version)


async def settled(store, *hosts):
    """Wait until each host has seen all of the store, and finds nothing to repair."""

    def agrees(host):
        cache = host.registry.cache
        return {key: row[0] for key, row in cache.stored.items()} == contents(store) and not cache.damaged

    while lagging := [each for each in hosts if not agrees(each)]:
        await lagging[0].until(lambda: agrees(lagging[0]))


def acknowledge(host, network_id):
    """Publish pair keys for the network's epochs and acknowledge them, as an agent would."""
    for keys in host.keyring.of([network_id]):
        current = next(each.number for each in keys.epochs if each.role == types.EPOCH_ROLE_CURRENT)
        installed = [each.number for each in keys.epochs]
        known = {(each.network_id, each.epoch): each.key for each in host.presence.host.epoch_pair_keys}
        epochs = [(network_id, number) for number in (*installed, installed[-1] + 1)]
        host.presence.publish_pair_keys({each: known.get(each) or new_public_key() for each in epochs})
        host.presence.report([dispatcher.ScopeReport(scope=network_id, installed=installed, sending=current)])


def live(host, network_id):
    """Return the host's epochs by number."""
    return {each.number: each for keys in host.keyring.of([network_id]) for each in keys.epochs}


async def rotated(network_id, epoch, *hosts):
    """Let the hosts follow rotations until `epoch` is the only one."""

    def is_done():
        for each in hosts:
            acknowledge(each, network_id)
        return all(list(live(each, network_id)) == [epoch] for each in hosts)

    await hosts[0].until(is_done)
