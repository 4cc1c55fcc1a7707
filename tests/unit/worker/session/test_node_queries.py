"""A worker answers every node query, even if its handler fails."""

import asyncio
from typing import Any

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.tunnel_totals import sums_of

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1.usage_pb2 import UsageQuestion
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.keys.epochs import Role
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels, Tunnel
from swarmnet.worker.network.ipsec.xfrm import SaUse
from swarmnet.worker.session import node_queries


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (FailedPrecondition("the task does not run"), "the task does not run"),
        (OSError(28, "No space left on device"), "[Errno 28] No space left on device"),
        (
            ValueError("secret"),
            "internal error in the node's swarmnet-worker (ValueError): see its log",
        ),
    ],
)
async def test_handler_error_becomes_the_answer(error: Exception, message: str) -> None:
    async def fail(*_: object) -> Any:
        raise error

    handlers = node_queries.QueryHandlers(*[fail] * 10)
    kernel: Any = None
    question = dispatcher.Question(id=7, execution=dispatcher.ExecutionQuestion(task_id="t"))
    assert await node_queries.answer(question, kernel, handlers) == dispatcher.Answer(id=7, error=message)


async def test_stuck_query_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object) -> Any:
        await asyncio.Event().wait()

    monkeypatch.setattr(node_queries, "NODE_QUERY_TIMEOUT_S", 0.01)
    kernel: Any = None
    question = dispatcher.Question(id=7, usage=UsageQuestion(task_ids=["t"]))
    async with asyncio.timeout(TIMEOUT_S):
        answer = await node_queries.answer(question, kernel, node_queries.QueryHandlers(*[hang] * 10))
    assert answer == dispatcher.Answer(id=7, error="this node could not answer within 0.01 s")


class Kernel:
    """Three peers, of which one lacks an SA of the next epoch."""

    firewall = "nftables"

    async def counters(self) -> dict[str, int]:
        return {"XfrmInNoPols": 3}

    async def tunnels(self) -> tuple[NetworkTunnels, ...]:
        use = SaUse(octets=1, packets=1, added_at=1, replay_window=1, replayed=2, integrity_failed=4)
        tunnels = [
            Tunnel(peer, epoch, role, (1, 2), use, None if (peer, epoch) == ("w3", 8) else use)
            for peer in ("w1", "w2", "w3")
            for epoch, role in ((7, Role.CURRENT), (8, Role.NEXT))
        ]
        return (NetworkTunnels("net", 7, guarded=True, tunnels=tuple(tunnels)),)


async def test_summary_matches_the_tunnels() -> None:
    handlers: Any = None
    questions = [
        dispatcher.Question(encryption=encryption.EncryptionQuestion(summed=summed))
        for summed in (True, False)
    ]
    kernel: Any = Kernel()
    sums, tunnels = [
        (await node_queries.answer(each, kernel, handlers)).encryption.networks[0] for each in questions
    ]
    assert (len(sums.tunnels), len(tunnels.tunnels)) == (0, 6)
    assert sums.sums == sums_of(tunnels.tunnels)
    assert (sums.sums.whole_peers, sums.sums.replayed, sums.sums.not_authentic) == (2, 15, 20)
