"""A store-mode host without a data path, for tests and benchmarks."""

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path

from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until_notified

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.kvstore.records import KEEPER, PRESENT
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.attach.store import StoreLeases
from swarmnet.worker.network.kvstore.discovery import StoreDiscovery
from swarmnet.worker.network.kvstore.keyring import Keyring
from swarmnet.worker.network.kvstore.local_endpoints import LocalEndpoints
from swarmnet.worker.network.kvstore.presence import Presence
from swarmnet.worker.network.kvstore.reaper import expire_hosts
from swarmnet.worker.network.kvstore.registration import Registration
from swarmnet.worker.network.kvstore.registry import Registry
from swarmnet.worker.network.kvstore.repair import Repair
from swarmnet.worker.network.kvstore.service import StoreModeService
from swarmnet.worker.network.kvstore.stores.store import KeyValueStore
from swarmnet.worker.orchestrator.store_processes import LocalDispatcher


class Host:
    """A store-mode worker without agent and kernel. `held` lists the endpoints still in the fake kernel."""

    def __init__(
        self,
        store: KeyValueStore,
        folder: Path,
        number: int,
        prefix: str = "here",
        sealing: tuple[SecretBytes, ...] = (),
        ttl_s: float = 0.1,
        has_address: bool = True,
    ) -> None:
        folder.mkdir(exist_ok=True)
        self.registry = Registry(store, prefix, folder, sealing, self._changed)
        self.registry.load()
        described = shared.SharedHost(
            hostname=f"h{number}", data_path_address=f"192.0.2.{number}", pair_key=new_public_key()
        )
        registration = Registration(self.registry, described, ttl_s, has_address=has_address)
        self.presence = Presence(self.registry, registration, store, ttl_s, self._changed)
        self.held: set[str] = set()
        self.endpoints = LocalEndpoints(
            self.registry,
            registration,
            self._changed,
            self.held.__contains__,
            lambda _: self.presence.check(),
        )
        self.leases = StoreLeases(self.registry, self.presence, self.endpoints)
        self.discovery = StoreDiscovery(self.registry)
        self.keyring = Keyring(self.registry, sealing, lambda: self.presence.lease)
        no_encryption_reason = "" if sealing else "the test has no keys"
        self.service = StoreModeService(
            self.registry, self.endpoints, self.keyring, no_encryption_reason, host_routes=list
        )
        self.endpoints.resume(lambda _: True)
        self._updated = asyncio.Event()
        self._jobs = [
            asyncio.create_task(work)
            for work in (
                self.registry.watch(),
                self.registry.keep_saved(),
                self.presence.run(),
                self.endpoints.run(),
                self.presence.keep_lease(),
                Repair(self.registry).run(),
                expire_hosts(self.registry),
                self.keyring.run(),
            )
        ]

    async def run(self, network: str, name: str = "") -> str:
        """Create an endpoint as `swarmnet run` does, and return its address."""
        request = dispatcher.AttachTaskRequest(
            network=network, image="host", name=name, request_id=secrets.token_hex(8)
        )
        task_id = (await LocalDispatcher(self.registry.host_id, self.endpoints).Attach(request, 1)).task_id
        return self.endpoints.by_id[task_id].task.attachments[0].address

    async def present(self) -> None:
        """Wait until this host's presence is in the store."""
        await self.until(lambda: self.registry.cache.is_present(self.registry.host_id))

    async def until(self, condition: Callable[[], object], within_s: float = TIMEOUT_S) -> None:
        await until_notified(self._updated, condition, within_s)

    async def close(self) -> None:
        for job in self._jobs:
            job.cancel()
        await asyncio.gather(*self._jobs, return_exceptions=True)

    def _changed(self) -> None:
        if hasattr(self, "_updated"):
            self._updated.set()
            self.presence.wake()
            self.endpoints.wake()
            self.keyring.wake()


def is_leased(key: str) -> bool:
    """Report whether a key ends with its writer's lease."""
    return key == KEEPER or key.startswith(PRESENT)


def new_public_key() -> bytes:
    return PairKey(SecretBytes(secrets.token_bytes(32))).public


async def create(host: Host, name: str, *options: str, subnet: str = "") -> str:
    request = control.CreateNetworkRequest(
        name=name, options=dict.fromkeys(options, ""), subnets=[subnet] if subnet else []
    )
    return (await host.service.create_network(request)).id
