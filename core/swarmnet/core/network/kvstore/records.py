"""The cluster store's keys, relative to ROOT, and the records under them. shared.proto describes both."""

from functools import lru_cache
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.limits import MAX_NODES
from swarmnet.core.network.keys.pair_key import check_public
from swarmnet.core.network.kvstore.sealing import read_scope
from swarmnet.core.text.cidr import ip_of

ROOT: Final = "swarmnet/1/"
NETWORKS: Final = "networks"
HOSTS: Final = "hosts/"
PRESENT: Final = "present/"
ENDPOINTS: Final = "endpoints/"
NAMES: Final = "names/"
KEYS: Final = "keys/"
KEEPER: Final = "keeper"

Tagged: TypeAlias = (
    shared.SharedNetworks
    | shared.SharedHost
    | shared.SharedPresence
    | shared.SharedEndpoint
    | shared.SharedName
)
Record: TypeAlias = Tagged | shared.SharedKeys | bytes
"""The keeper's record is only a host id."""

_check_public: Final = lru_cache(maxsize=1 << 14)(check_public)  # a host's record repeats most of its keys


def parse(key: str, value: bytes) -> Record:
    """Return the record in a store entry. Raise ValueError if it is invalid, or belongs to another key."""
    try:
        record, own_key = _parse(key, value)
    except DecodeError:
        raise ValueError(key) from None
    if own_key != key:
        raise ValueError(key)
    return record


def _parse(key: str, value: bytes) -> tuple[Record, str]:
    """Return a record, and the key under which it belongs."""
    if key.startswith(ENDPOINTS):
        endpoint = shared.SharedEndpoint.FromString(value)
        (attachment,) = endpoint.task.attachments
        return endpoint, f"{ENDPOINTS}{attachment.network_id}/{ip_of(attachment.address)}"
    if key.startswith(NAMES):
        return shared.SharedName.FromString(value), key
    if key.startswith(PRESENT):
        return shared.SharedPresence.FromString(value), f"{PRESENT}{index_in(key)}"
    if key.startswith(HOSTS):
        host = shared.SharedHost.FromString(value)
        if host.pair_key:
            _check_public(host.pair_key)
        for each in host.epoch_pair_keys:
            _check_public(each.key)
        return host, f"{HOSTS}{min(host.index, MAX_NODES)}"
    if key.startswith(KEYS):
        keys = shared.SharedKeys.FromString(value)
        return keys, KEYS + read_scope(keys).meta.id
    if key == NETWORKS:
        return shared.SharedNetworks.FromString(value), key
    return value, KEEPER


def index_in(key: str) -> int:
    """Return the host index in the key of a host's record or presence. Raise ValueError without one."""
    return int(key.partition("/")[2])


def network_in(key: str) -> str:
    """Return the network id in the key of a claim, or of a network's keys."""
    return key.split("/")[1]


def is_command(endpoint: shared.SharedEndpoint) -> bool:
    """Report whether an endpoint belongs to `swarmnet run`. All others are leases."""
    return bool(endpoint.task.spec.image)


def is_container(endpoint: shared.SharedEndpoint) -> bool:
    """Report whether an endpoint is the lease of a container of Docker, Podman or CNI."""
    return not is_command(endpoint) and not endpoint.pid


def is_retained(endpoint: shared.SharedEndpoint) -> bool:
    """Report whether an endpoint's container has stopped, and its address waits for a restart."""
    return endpoint.state == shared.SharedEndpoint.STOPPED


def name_of(endpoint: shared.SharedEndpoint) -> str:
    """Return the name by which operators know an endpoint."""
    return next(iter(endpoint.task.attachments[0].names), endpoint.name)
