"""A copy of a running worker's certificate gets no secrets; the worker itself can always reconnect."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import Bench, running
from tests.unit.obedient_worker import KEY_OFFER, ObedientWorker

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import PermissionDenied, Unavailable
from swarmnet.core.identity.session_proof import proof_message
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import duration
from swarmnet.manager.dispatcher.admission import NEW_LEADER_S


def boot() -> PairKey:
    return PairKey(SecretBytes(secrets.token_bytes(32)))


def hello(key: PairKey, signer: PairKey | None = None) -> dict[str, Any]:
    proof = (signer or key).sign(proof_message(KEY_OFFER))
    return {"pair_key": key.public, "signing_key": key.signing_key, "key_offer": KEY_OFFER, "proof": proof}


REAL = boot()


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        yield made


async def admitted(bench: Bench, **described: object) -> ObedientWorker:
    worker = bench.worker(1, **described)
    await worker.until(lambda a: True)
    return worker


async def check_refused(copy: ObedientWorker, real: ObedientWorker) -> None:
    await real.question()
    real.say(heartbeat=dispatcher.Heartbeat())
    with pytest.raises(PermissionDenied, match="still answers"):
        await copy.ended()
    assert not copy.received
    assert not real.session.done()


@pytest.mark.parametrize(
    "claims",
    [
        hello(boot()),
        hello(REAL, boot()),
        hello(REAL) | {"key_offer": boot().public},
    ],
    ids=["own keys", "the worker's public keys", "replayed, own offer"],
)
async def test_a_copy_is_refused_while_the_worker_answers(bench: Bench, claims: dict[str, Any]) -> None:
    real = await admitted(bench, **hello(REAL))
    await check_refused(bench.worker(1, **claims), real)
    assert bench.node(1).pair_key == REAL.public


@pytest.mark.parametrize("new_leader", [True, False])
async def test_a_copy_does_not_win_the_race_when_the_worker_reconnects(
    bench: Bench, *, new_leader: bool
) -> None:
    first = await admitted(bench, **hello(REAL))
    first.hang_up()
    await first.ended()
    if new_leader:
        bench.service.begin()
    copy = bench.worker(1, **hello(boot()))
    await bench.worker(2).until(lambda a: True)  # the copy would have been let in by now
    await check_refused(copy, await admitted(bench, **hello(REAL)))


@pytest.mark.parametrize("claims", [hello(REAL), {"life": b"8 random"}], ids=["by its proof", "by its life"])
async def test_worker_replaces_its_own_session_without_a_probe(bench: Bench, claims: dict[str, Any]) -> None:
    first = await admitted(bench, **claims)
    await admitted(bench, **claims)
    with pytest.raises(Unavailable, match="opened another session"):
        await first.ended()
    assert first.questions_waiting == 0


async def test_after_a_power_cut_the_worker_replaces_its_silent_session(bench: Bench) -> None:
    local.edit(
        bench.store.state, types.Cluster, "cluster", lambda c: c.heartbeat_period.CopyFrom(duration(0.1))
    )
    await admitted(bench, **hello(REAL))
    await admitted(bench, **hello(rebooted := boot()))
    assert bench.node(1).pair_key == rebooted.public


async def test_rebooted_worker_is_admitted_by_a_new_leader_before_it_times_out(bench: Bench) -> None:
    first = await admitted(bench, **hello(REAL))
    first.hang_up()
    await first.ended()
    bench.service.begin()
    rebooted = bench.worker(1, **hello(boot()))
    await asyncio.sleep(0)
    bench.now += NEW_LEADER_S
    await rebooted.until(lambda a: True)
    assert bench.node(1).state == types.NODE_STATE_READY
