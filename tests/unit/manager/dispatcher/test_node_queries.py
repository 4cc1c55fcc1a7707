"""Queries to many workers: all are asked, a few per event loop iteration."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.manager.dispatcher.node_queries import NodeQueries

NODES = [f"node{number}" for number in range(200)]


class Swarm:
    """Workers that answer immediately. `asked` counts the questions of each event loop iteration."""

    def __init__(self) -> None:
        self.queries = NodeQueries({each: Worker(self, each) for each in NODES})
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
