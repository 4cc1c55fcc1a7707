"""Store-mode workers on fake kernels: the SAs that they derive, and who else can derive them."""

from dataclasses import replace

import pytest
from tests.support.waiting import until
from tests.unit.memory_store import MemoryStore
from tests.unit.worker.network.kvstore.acts import KEY
from tests.unit.worker.test_worker_local import Host, QuietKernel

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.xfrm import KeySource, SaCache, fingerprint, sending_spi
from swarmnet.core.network.keys.derivation import esp_key
from swarmnet.core.network.keys.rotation import Terms
from swarmnet.core.network.kvstore.sealing import read_scope
from swarmnet.core.network.leases import Key, Want
from swarmnet.worker.cluster_store import store_mode
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.kvstore import keyring, registry
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.orchestrator.process.shims import ShimStarter

pytestmark = pytest.mark.slow


class EspKernel(QuietKernel):
    async def start(self):
        return Capability(esp=True, reason="")

    def sas(self):
        """Return the SAs of the last pass by source, destination and SPI."""
        desired = self.desired[-1]
        found = (sa for each in desired.networks for sa in SaCache(lambda: None).of(desired, each))
        return {(sa.source, sa.destination, sa.spi): sa for sa in found}

    def sent(self):
        """Return the SAs with which it sends."""
        desired, sas = self.desired[-1], self.sas()
        return [
            sas[desired.address, peer.address, sending_spi(desired, each, peer, each.epochs.current.number)]
            for each in desired.networks
            for peer in each.peers
        ]


class Cluster:
    def __init__(self, folder):
        self.folder, self.hosts, self.kernels, self.workers = folder, {}, {}, {}

    async def start(self, number, keys=(KEY,), *, wait=True):
        """Start or restart a host's worker."""
        if number in self.workers:
            await self.workers.pop(number).stop()
        else:
            (self.folder / str(number)).mkdir()
            self.hosts[number], self.kernels[number] = Host(self.folder / str(number)), EspKernel()
        address = f"127.0.0.{number}"
        config = replace(
            self.hosts[number].config, data_path=address, data_path_advertise=address, cluster_store_keys=keys
        )
        store = parse("etcd://127.0.0.1:2379", [])
        worker = self.workers[number] = store_mode.StoreModeWorker(
            config, store, lambda _: self.kernels[number]
        )
        await worker.start()
        await until(lambda: worker.member.presence.lease or not wait)

    async def join(self, *numbers):
        """Create an encrypted network with a container on each of these hosts."""
        service = self.workers[numbers[0]].member.service
        await service.create_network(control.CreateNetworkRequest(name="blue", options={"encrypted": ""}))
        for number in numbers:
            await self.workers[number].attacher().reserve(Want(Key("cni", "web", "eth0"), "blue", ("web",)))
        kernels = [self.kernels[each] for each in numbers]
        await until(lambda: all(len(e.sent()) == len(numbers) - 1 for e in kernels) and not self.unreadable())

    def unreadable(self):
        """Return the SAs that a host sends with, and that their receivers lack."""
        by_address = {f"127.0.0.{number}": each for number, each in self.kernels.items() if each.desired}
        sent = (sa for each in by_address.values() for sa in each.sent())
        return [e for e in sent if by_address[e.destination].sas().get((e.source, e.destination, e.spi)) != e]

    def record_losses(self):
        """Return a list that receives every SA that is unreadable after any pass from now on."""
        losses = []
        for kernel in self.kernels.values():

            async def apply(desired, apply=kernel.apply):
                report = await apply(desired)
                losses.extend(self.unreadable())
                return report

            kernel.apply = apply
        return losses

    async def reach(self, epoch, *numbers):
        epochs = [lambda n=n: self.kernels[n].desired[-1].networks[0].epochs.numbers() for n in numbers]
        await until(lambda: all(each() == (epoch,) for each in epochs))

    def derivable(self):
        """Return the SAs that follow from the epoch secrets, which the key file and the store reveal."""
        desired = self.kernels[1].desired[-1]
        (network,) = desired.networks
        keys = (
            esp_key(e.secret, desired.node_id, p.node_id) for e in network.epochs.live for p in network.peers
        )
        known = {fingerprint(each.reveal()) for each in keys}
        return [each for each in self.kernels[1].sas().values() if each.fingerprint in known]


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr(store_mode, "open_store", lambda _: store)
    monkeypatch.setattr("swarmnet.worker.cluster_store.store_member._no_encryption_reason", lambda *_: "")
    monkeypatch.setattr(registry, "INITIALIZE_DELAY_S", 0)
    monkeypatch.setattr(keyring, "_TERMS", Terms(period_s=3600, deadline_s=3600, grace_s=0.01))
    monkeypatch.setattr(ShimStarter, "prepare", lambda *_: None)  # no task starts
    yield (made := Cluster(tmp_path))
    for each in made.workers.values():
        await each.stop()


def private_files(cluster, number):
    return b"".join(each.read_bytes() for each in cluster.hosts[number].config.epoch_pair_keys.iterdir())


async def test_key_file_and_store_reveal_no_esp_key_and_each_epoch_has_its_own_pair_keys(cluster):
    for number in (1, 2, 3):
        await cluster.start(number)
    await cluster.join(1, 2, 3)
    network = cluster.kernels[1].desired[-1].networks[0]
    await until(
        lambda: all(
            len(e.desired[-1].networks[0].epochs.live[0].pair_keys) == 3 for e in cluster.kernels.values()
        )
    )
    assert {each.key_source for each in cluster.kernels[1].sas().values()} == {KeySource.EPOCH_PAIR_KEY}
    assert not cluster.derivable()

    first = network.epochs.current.own_pair_key._private.private_bytes_raw()
    assert first in private_files(cluster, 1)
    losses = cluster.record_losses()
    for epoch in (2, 3):
        await cluster.workers[2].member.service.rotate_keys(control.RotateKeysRequest())
        await cluster.start(epoch)
        await cluster.reach(epoch, 1, 2, 3)
    assert first not in private_files(cluster, 1)
    assert (losses, cluster.derivable()) == ([], [])


async def test_member_without_its_key_file_takes_no_other_host_for_silent(cluster):
    for number in (1, 2):
        await cluster.start(number)
    await cluster.start(2, keys=(), wait=False)
    worker = cluster.workers[2]
    await until(worker.member.registry.connected.is_set)
    status = await worker.overview.status()
    assert {each.node.state for each in status.nodes if not each.self} == {types.NODE_STATE_UNKNOWN}
    assert "--cluster-store-keys" in status.hints[status.store_error]


async def test_pair_keys_switch_on_without_a_loss_when_the_last_host_can_follow(cluster):
    await cluster.start(3, keys=())
    for number in (1, 2):
        await cluster.start(number)
    await cluster.join(1, 2)
    assert cluster.derivable()
    losses = cluster.record_losses()
    await cluster.start(3)
    await cluster.reach(2, 1, 2)
    assert (losses, cluster.derivable()) == ([], [])


async def test_pair_keys_wait_for_a_host_that_has_yet_to_publish_its_own(cluster):
    """Its peers would acknowledge SAs from its boot key, and still have those when it begins to send."""
    await cluster.start(4, keys=())
    for number in (1, 2, 3):
        await cluster.start(number)
    await cluster.join(1, 2, 3)
    member, blue = cluster.workers[1].member, cluster.kernels[1].desired[-1].networks[0].id
    await member.service.create_network(control.CreateNetworkRequest(name="green", options={"encrypted": ""}))
    late = cluster.workers[3].member.presence
    late.publish_pair_keys({})  # as after its upgrade, until its first pass has ended
    late.publish_pair_keys = lambda _: None
    await until(lambda: len(member.registry.cache.pair_keys[blue, 2]) == 2)
    losses = cluster.record_losses()

    def paired():
        return {id_ for id_, each in member.registry.cache.keys.items() if read_scope(each).paired_from}

    await cluster.start(4)
    await until(lambda: paired() - {blue})
    assert blue not in paired()
    await cluster.start(3)
    await cluster.reach(2, 1, 2, 3)
    assert (losses, cluster.derivable()) == ([], [])
