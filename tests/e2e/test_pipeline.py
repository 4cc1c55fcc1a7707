"""Clients that pipeline calls over one stream while managers stop and restart."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.e2e.manager_process import Manager, eventually, managers
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.client import Client

WRITERS = 32


@asynccontextmanager
async def swarm_of_three(folder: Path) -> AsyncIterator[list[Manager]]:
    """Yield the three managers of a new swarm, the leader first."""
    async with managers(folder, 3) as members:
        first, *others = members
        await first.init()
        token = (await first.tokens()).manager
        for manager in others:
            await manager.join(token, first.bootstrap)

        async def all_reachable() -> bool:
            statuses = [sorted(view.manager_status for view in await each.nodes()) for each in members]
            return statuses == [["Leader", "Reachable", "Reachable"]] * 3

        await eventually(all_reachable)
        (leader,) = [view.node.address for view in await first.nodes() if view.manager_status == "Leader"]
        yield sorted(members, key=lambda each: each.address != leader)


@dataclass
class Chain:
    """A sequence of updates, each based on the previous version, so that a lost or repeated one conflicts."""

    swarm: Client
    name: str
    version: int = 0
    written: int = 0

    async def begin(self) -> None:
        await self.swarm.CreateConfig(control.CreateConfigRequest(name=self.name, data=b"-"))
        self.version = (await self.swarm.GetConfig(control.GetRequest(ref=self.name))).meta.version

    async def write(self, until: asyncio.Event) -> None:
        while not until.is_set():
            request = control.UpdateConfigRequest(
                ref=self.name,
                labels={"value": f"{self.written + 1}"},
                version=self.version,
                request_id=f"{self.name}-{self.written}",
            )
            self.version = (await self.swarm.UpdateConfig(request)).version
            self.written += 1


@pytest.mark.parametrize("at", ["the leader", "a follower"])
async def test_no_write_is_lost_or_repeated_when_leader_is_killed(tmp_path: Path, at: str) -> None:
    async with swarm_of_three(tmp_path) as members:
        leader = members[0]
        addresses = [each.address for each in (members if at == "the leader" else reversed(members))]
        async with Client(addresses, await leader.operator(), timeout_s=TIMEOUT_S) as swarm:
            chains = [Chain(swarm, f"chain-{number}") for number in range(WRITERS)]
            await asyncio.gather(*(each.begin() for each in chains))
            done_writing = asyncio.Event()
            work = asyncio.gather(*(each.write(done_writing) for each in chains))

            async def grown_by(count: int, since: list[int]) -> bool:
                if work.done():
                    work.result()
                return all(each.written >= before + count for each, before in zip(chains, since, strict=True))

            await eventually(lambda: grown_by(5, [0] * WRITERS))
            await leader.stop(signal.SIGKILL)
            since = [each.written for each in chains]
            await eventually(lambda: grown_by(5, since))
            done_writing.set()
            await work
            for chain in chains:
                config = await swarm.GetConfig(control.GetRequest(ref=chain.name))
                assert (config.labels["value"], config.meta.version) == (f"{chain.written}", chain.version)


async def test_no_call_fails_during_rolling_restart_of_managers(tmp_path: Path) -> None:
    async with swarm_of_three(tmp_path) as members:
        addresses = [each.address for each in members]
        async with Client(addresses, await members[0].operator(), timeout_s=TIMEOUT_S) as swarm:
            chain = Chain(swarm, "chain")
            await chain.begin()
            done_writing = asyncio.Event()
            writing = asyncio.create_task(chain.write(done_writing))
            for manager in members:
                before = chain.written
                assert await manager.stop() == 0
                await manager.start()
                await eventually(lambda before=before: _has_advanced(chain, before))  # type: ignore[misc]
            done_writing.set()
            await writing
            config = await swarm.GetConfig(control.GetRequest(ref="chain"))
            assert config.labels["value"] == f"{chain.written}"


async def _has_advanced(chain: Chain, before: int) -> bool:
    return chain.written > before + 5
