"""Workers' public keys: reported by each worker, and forwarded to its peers on shared networks."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from tests.unit.dispatcher_bench import Bench, assigned, running
from tests.unit.obedient_worker import keys_of

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, OLDEST
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from swarmnet.core.network.endpoints import public_key
from swarmnet.core.network.gossip.signatures import Verifier
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction


def public(seed: int) -> bytes:
    return PairKey(SecretBytes(bytes([seed]) * 32)).public


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        await made.put(assigned("t1", "node-w1", "net-net"), assigned("t2", "node-w2", "net-net"))
        yield made


def peers(assignment: dispatcher.Assignment) -> dict[str, bytes]:
    return {peer.node_id: peer.pair_key for each in assignment.networks for peer in each.peers}


@pytest.mark.slow
async def test_peers_get_the_public_key_and_each_replacement(bench: Bench) -> None:
    second = bench.worker(2, pair_key=public(2))
    await second.until(lambda a: "node-w1" in peers(a))
    await bench.worker(1, pair_key=public(1)).until(lambda a: peers(a) == {"node-w2": public(2)})
    await second.until(lambda a: peers(a) == {"node-w1": public(1)})
    bench.worker(1, pair_key=public(3))
    await second.until(lambda a: peers(a) == {"node-w1": public(3)})
    assert bench.node(1).pair_key == public(3)


@pytest.mark.parametrize("key", [bytes(31), bytes(32)])
async def test_invalid_pair_key_is_refused(bench: Bench, key: bytes) -> None:
    with pytest.raises(InvalidArgument, match="bad pair key"):
        await bench.worker(1, pair_key=key).ended()
    assert bench.node(1).pair_key == b""


async def set_version(bench: Bench, version: int) -> None:
    def decide(transaction: Transaction) -> None:
        cluster = transaction.edit(transaction.cluster())
        cluster.cluster_version = version
        transaction.put(cluster)

    await bench.change(decide)


def of_release(version: int) -> dict[str, Any]:
    return {"capabilities": types.NodeCapabilities(esp=True, cluster_version=version)}


@pytest.mark.parametrize("omitted", ["pair_key", "signing_key"])
async def test_a_worker_cannot_drop_a_key_that_it_had(bench: Bench, omitted: str) -> None:
    await bench.worker(1, **keys_of(1)).until(bool)
    before = bench.node(1)
    with pytest.raises(PermissionDenied, match="sent no pair key or no signing key"):
        await bench.worker(1, **keys_of(1) | {omitted: b""}).ended()
    assert bench.node(1) == before


@pytest.mark.parametrize(("version", "old"), [(OLDEST, 0), (OLDEST, OLDEST - 1), (CURRENT, OLDEST)])
async def test_a_worker_below_the_cluster_version_is_refused(bench: Bench, version: int, old: int) -> None:
    await set_version(bench, version)
    with pytest.raises(FailedPrecondition, match=f"worker w1 is too old .* cluster version is 0.{version}"):
        await bench.worker(1, **of_release(old)).ended()
    assert not bench.node(1).pair_key
    assignment = await bench.worker(1, **of_release(version)).until(bool)
    assert assignment.cluster_version == version


async def test_a_session_cannot_lower_the_version_that_it_registered_with(bench: Bench) -> None:
    worker = bench.worker(1, **of_release(OLDEST) | keys_of(1))
    await worker.until(bool)
    worker.say(capabilities=types.NodeCapabilities(kernel="other"))
    worker.hang_up()
    await worker.ended()
    assert bench.node(1).capabilities == types.NodeCapabilities(kernel="other", cluster_version=OLDEST)


@pytest.mark.slow
async def test_worker_gets_its_voucher_and_its_seeds_pair_keys(bench: Bench) -> None:
    keys = [PairKey(SecretBytes(bytes([seed]) * 32)) for seed in (1, 2)]
    for number, key in enumerate(keys, 1):
        bench.worker(number, pair_key=key.public, signing_key=key.signing_key)
    second = bench.worker(2, pair_key=keys[1].public, signing_key=keys[1].signing_key)
    sent = await second.until(lambda a: [each.pair_key for each in a.gossip_peers] == [keys[0].public])
    verifier = Verifier()
    verifier.set_key(public_key(SecretBytes(bytes(range(32)))))
    assert verifier.vouched("node-w2", sent.voucher)
    assert sent.voucher[:64] == keys[1].public + keys[1].signing_key


async def test_invalid_signing_key_is_refused(bench: Bench) -> None:
    with pytest.raises(InvalidArgument, match="signing key of 32 and 31 bytes"):
        await bench.worker(1, pair_key=public(1), signing_key=bytes(31)).ended()
