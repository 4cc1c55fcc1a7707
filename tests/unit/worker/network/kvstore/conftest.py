"""Store-mode hosts on one in-memory store, with short timers."""

import pytest
from tests.kv.host import Host
from tests.support.timeouts import NEVER_S
from tests.unit.memory_store import MemoryStore

from swarmnet.worker.network.kvstore import local_endpoints, presence, reaper, registry, repair, service


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(registry, "INITIALIZE_DELAY_S", 0.01)
    monkeypatch.setattr(registry, "_FIRST_RETRY_S", 0.01)
    monkeypatch.setattr(registry, "_LONGEST_RETRY_S", 0.02)
    monkeypatch.setattr(presence, "_RETRY_S", 0.01)
    monkeypatch.setattr(reaper, "_POLL_S", 0.01)
    monkeypatch.setattr(repair, "_FIRST_DELAY_S", 0.01)
    monkeypatch.setattr(repair, "_LONGEST_DELAY_S", 0.02)
    monkeypatch.setattr(service, "_REPORT_S", 0.01)
    for module in (service, local_endpoints):
        monkeypatch.setattr(module, "RECALL_S", NEVER_S)
    monkeypatch.setattr(registry, "_REPAIR_S", NEVER_S)
    monkeypatch.setattr(local_endpoints, "YIELD_S", 0.05)
    return MemoryStore()


@pytest.fixture
async def hosts(store, tmp_path):
    """A function that starts host `number`. A later call starts it again from the same disk."""
    made = []

    async def make(number, *sealing, disk=0, wait=True, **options):
        made.append(host := Host(store, tmp_path / str(disk or number), number, sealing=sealing, **options))
        if wait:
            await host.until(
                lambda: host.presence.lease and host.registry.cache.is_present(host.registry.host_id)
            )
        return host

    yield make
    for host in made:
        await host.close()
