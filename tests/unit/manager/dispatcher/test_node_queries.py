"""Queries to many workers: all are asked, a few per event loop iteration."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest
from tests.support.permissive import skip

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.images_pb2 import NodeImages
from swarmnet.manager.dispatcher.node_queries import NodeQueries
from swarmnet.worker.session import node_queries, stream

NODES = [f"node{number}" for number in range(200)]


class Swarm:
    """Workers that answer immediately. `asked` counts the questions of each event loop iteration."""

    def __init__(self) -> None:
        self.queries = NodeQueries({each: Worker(self, each) for each in NODES}, flush=skip)
        self.asked: Counter[int] = Counter()
        self.turn = 0
        self.begun = asyncio.Event()

    async def count_turns_of(self, work: asyncio.Future) -> None:
        while not work.done():
            self.turn += 1
            await asyncio.sleep(0)


class Worker:
    def __init__(self, swarm: Swarm, name: str) -> None:
        self._swarm, self._name = swarm, name

    def ask(self, question: dispatcher.Question) -> None:
        self._swarm.begun.set()
        self._swarm.asked[self._swarm.turn] += 1
        self._swarm.queries.take(self._name, dispatcher.Answer(id=question.id, error=self._name))


@pytest.mark.parametrize("calls", [[NODES], [[each] for each in NODES]], ids=["together", "one by one"])
async def test_workers_are_asked_in_batches(calls: list[list[str]]) -> None:
    swarm = Swarm()
    asking = asyncio.gather(*(swarm.queries.ask(each, dispatcher.Question()) for each in calls))
    await swarm.count_turns_of(asking)
    assert [(node, answer.error) for each in asking.result() for node, answer in each.items()] == [
        (each, each) for each in NODES
    ]
    assert max(swarm.asked.values()) <= 16


async def test_cancelled_query_does_not_delay_others() -> None:
    swarm = Swarm()
    cancelled = asyncio.create_task(swarm.queries.ask(NODES, dispatcher.Question()))
    await swarm.begun.wait()
    cancelled.cancel()
    assert len(await swarm.queries.ask(NODES, dispatcher.Question())) == len(NODES)
    assert swarm.asked.total() < 2 * len(NODES)


@pytest.mark.parametrize(("alive_s", "error"), [(100, ""), (20, "stopped answering"), (0, "no answer")])
def test_disk_work_is_awaited_while_the_worker_is_alive(monkeypatch, alive_s, error) -> None:
    for module in "manager.dispatcher", "worker.session":
        monkeypatch.setattr(f"swarmnet.{module}.node_queries.NODE_QUERY_TIMEOUT_S", 8)
    pruned = NodeImages(pruned={"names": ["app"]})
    handlers = node_queries.QueryHandlers(*[lambda _: asyncio.sleep(60, pruned)] * 10)

    async def prune() -> dispatcher.Answer:
        clock = asyncio.get_running_loop().time = Mock(return_value=0.0)
        worker = stream.Outgoing(Mock(), lambda each: node_queries.answer(each, None, handlers)).queries
        manager = NodeQueries({"w1": worker}, flush=skip)
        asking = asyncio.create_task(manager.ask(["w1"], dispatcher.Question(images={}, is_disk_work=True)))
        while not asking.done():
            assert clock() < alive_s + 10
            clock.return_value += 0.1
            await asyncio.sleep(0)
            for answer in worker.answers() if clock() < alive_s else ():
                manager.take("w1", answer)
        return asking.result()["w1"]

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        answer = runner.run(prune())
    assert error in answer.error if error else answer.images == pruned
