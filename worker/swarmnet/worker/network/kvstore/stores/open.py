"""Selection of the client for each kind of cluster store."""

import shlex
import sys
from importlib.util import find_spec
from pathlib import Path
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
        raise FailedPrecondition(f"the client for {address.kind}:// is not installed", hint=_remedy(extra))


def _remedy(extra: str) -> str:
    """Say how to get an extra into the Python that runs this worker, which is rarely the one on PATH."""
    if Path(sys.prefix, "sbom.cdx.json").exists():  # only the .deb and the .rpm have this file
        return "The swarmnet package includes it, so its files are damaged. Reinstall the package."
    wanted = f"swarmnet[{extra}]"
    if find_spec("pip") is not None:
        return shlex.join((sys.executable, "-m", "pip", "install", wanted))
    return (
        f"Run `uv pip install --python {shlex.quote(sys.executable)} {shlex.quote(wanted)}`. For a container "
        f"image, add `--extra {shlex.quote(extra)}` to `uv sync` in the Dockerfile."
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
