"""Three Raft processes that are killed with SIGKILL never lose an acknowledged write."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

from tests.e2e.raft_process import RaftProcess
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.raft_cluster import CLUSTER, Cluster

from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.raft.node import Tuning

IN_FLIGHT = 20
KILLS = 3


class Swarm:
    """Three Raft processes, and a client that writes numbered words to the leader."""

    def __init__(self, processes: list[RaftProcess], padding_bytes: int) -> None:
        self.processes = processes
        self._padding_bytes = padding_bytes
        self._words = (str(number) for number in count())
        self._given = 0
        self.running = True

    async def leader(self) -> RaftProcess:
        await until(lambda: any(each.leads for each in self.processes))
        return next(each for each in self.processes if each.leads)

    @property
    def acknowledged(self) -> list[str]:
        return [word for each in self.processes for word in each.acknowledged]

    async def write(self) -> None:
        """Keep IN_FLIGHT writes pending. A write is not retried if it is refused or its manager dies."""
        while self.running:
            leader = await self.leader()
            base = len(leader.acknowledged) + len(leader.refused)
            for _ in range(IN_FLIGHT):
                leader.put(next(self._words), self._padding_bytes)
            while leader.leads and len(leader.acknowledged) + len(leader.refused) < base + IN_FLIGHT:
                await leader.next_change()

    async def acknowledge_more(self, words: int) -> None:
        """Wait until `words` more writes are acknowledged."""
        wanted = len(self.acknowledged) + words
        await until(lambda: len(self.acknowledged) >= wanted)

    async def check_nothing_lost(self) -> None:
        """Assert that all managers converge on one log that has every acknowledged word exactly once."""
        self.running = False
        acknowledged = set(self.acknowledged)
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            logs = [await each.dump() for each in self.processes]
            same = all(each == logs[0] for each in logs)
            if (same and acknowledged <= set(logs[0])) or time.monotonic() > deadline:
                break
        assert same
        assert acknowledged - set(logs[0]) == set()
        assert len(set(logs[0])) == len(logs[0])


@asynccontextmanager
async def swarm(folder: Path, log_entries: int, padding_bytes: int = 0) -> AsyncIterator[Swarm]:
    cluster = Cluster(Authority.create(CLUSTER, datetime.now(UTC)), folder, Tuning(log_entries=log_entries))
    processes = [RaftProcess(cluster.new()) for _ in range(3)]
    group = Swarm(processes, padding_bytes)
    try:
        await processes[0].start(bootstrap=True)
        leader = await group.leader()
        for process in processes[1:]:
            await process.start(join=leader)
        group.processes[0].put("first")
        await until(lambda: bool(group.acknowledged))
        writer = asyncio.create_task(group.write())
        yield group
        group.running = False
        writer.cancel()
        await asyncio.wait([writer])
    finally:
        for process in processes:
            await process.kill()


async def test_a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost(tmp_path: Path) -> None:
    async with swarm(tmp_path, log_entries=4096) as group:
        for _ in range(KILLS):
            await group.acknowledge_more(200)
            leader = await group.leader()
            await leader.kill()
            await group.acknowledge_more(1)
            await leader.start()
        await group.acknowledge_more(200)
        await group.check_nothing_lost()


async def test_killing_all_managers_during_log_compaction_loses_nothing(tmp_path: Path) -> None:
    async with swarm(tmp_path, log_entries=50) as group:
        for _ in range(2):
            await group.acknowledge_more(300)
            await asyncio.gather(*(each.kill() for each in group.processes))
            await asyncio.gather(*(each.start() for each in group.processes))
        await group.acknowledge_more(100)
        await group.check_nothing_lost()


async def test_a_lagging_manager_catches_up_by_snapshot_while_the_leader_is_killed(tmp_path: Path) -> None:
    async with swarm(tmp_path, log_entries=100) as group:
        leader = await group.leader()
        lagging = next(each for each in group.processes if each is not leader)
        await lagging.kill()
        await group.acknowledge_more(500)
        await lagging.start()
        await leader.kill()
        await group.acknowledge_more(100)
        await leader.start()
        await group.check_nothing_lost()
        assert max(each.memory_mib() for each in group.processes) < 100
