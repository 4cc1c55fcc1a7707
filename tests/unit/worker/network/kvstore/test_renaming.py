"""The attacher with a cluster store as its source of leases."""

import asyncio

from tests.kv.host import create

from swarmnet.core.network.leases import Identity, Key, Lease, State, Want
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.attach.mounts import Mounts
from swarmnet.worker.attach.records import Records


async def test_container_that_takes_another_lease_gets_its_names_without_the_store(hosts, store, tmp_path):
    host, key = await hosts(1), Key("docker", "c1", "e1")
    network = await create(host, "blue")
    id_ = await host.leases.acquire(Want(key, "blue", ("db",)))
    store.away = True
    await host.until(lambda: not host.leases.is_connected())

    folder, grants = tmp_path / "containers", host.leases.grants()
    attacher = Attacher(
        Records(folder, tmp_path), Mounts(folder), host.leases, wake=lambda: None, remove_sandbox=None
    )
    identity = Identity(("web",))
    attacher.adopt(Lease(key, id_, network, grants.endpoints[id_], identity, State.RESERVED, expires_at=1e18))
    attacher.assign(grants)
    sweeps = asyncio.create_task(attacher.run())
    try:
        await host.until(lambda: host.leases.grants().endpoints[id_].names == ("web",))
    finally:
        await cancel_and_wait(sweeps)
