"""Selection of the client for each kind of cluster store."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.store import KeyValueStore

_NEEDS: Final = {"etcd": ("grpc", "etcd"), "zk": ("kazoo", "zookeeper"), "consul": ("aiohttp", "consul")}
"""The library that each kind of store needs, and the package extra that installs it."""


def check_client(address: StoreAddress) -> None:
    """Raise FailedPrecondition if the client library for the store is not installed."""
    library, extra = _NEEDS[address.kind]
    if find_spec(library) is None:
        raise FailedPrecondition(
            f"the client for {address.kind}:// is not installed", hint=f"pip install 'swarmnet[{extra}]'"
        )


def open_store(address: StoreAddress) -> KeyValueStore:
    """Return a client for the store. It connects on first use."""
    match address.kind:
        case "zk":
            from swarmnet.worker.network.kvstore.stores.zookeeper import ZooKeeper

            return ZooKeeper(address)
        case "consul":
            from swarmnet.worker.network.kvstore.stores.consul import Consul

            return Consul(address)
        case _:
            from swarmnet.worker.network.kvstore.stores.etcd import Etcd

            return Etcd(address)
