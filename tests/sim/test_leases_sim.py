"""Leases under crashes of the worker, the runtime, the host and the managers. LEASE_SEEDS=N runs more."""

import asyncio
import os
from pathlib import Path

import pytest
from tests.sim.leases.clock import VirtualLoop
from tests.sim.leases.world import FIXED, World

SEEDS = range(int(os.environ.get("LEASE_SEEDS", "30")))


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path).exists())
    monkeypatch.setattr(os, "fsync", lambda _: None)

    def simulate(seed, scenario):
        async def main():
            world = World(tmp_path, seed)
            asyncio.get_running_loop().set_exception_handler(
                lambda _, context: world.violations.append(str(context))
            )
            world.create("db", FIXED)
            for number in range(3):
                world.create(f"app{number}")
            await world.boot()
            await asyncio.sleep(30)
            assert world.mistakes() == []
            await scenario(world)
            world.host.worker.kill()

        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(main())

    return simulate


@pytest.mark.parametrize("seed", SEEDS)
def test_containers_return_after_any_fault_and_leave_nothing(simulate, seed):
    async def scenario(world):
        world.fault_rate = world.rng.choice((0.003, 0.01, 0.03))
        await world.operate(40)
        world.fail("worker", 1)
        world.fault_rate = 0
        await asyncio.sleep(400)
        assert world.mistakes() == []
        assert await world.restart_pod()
        assert await world.leftovers() == []

    simulate(seed, scenario)


@pytest.mark.parametrize("seed", SEEDS[::5])
@pytest.mark.parametrize("obstacle", ["managers", "drain"])
def test_held_leases_need_no_new_ones(simulate, seed, obstacle):
    async def scenario(world):
        engine = world.engine
        world.fail(obstacle, 10**6)
        for _ in range(3):
            await asyncio.gather(*map(engine.restart, engine.all.values()))
            await asyncio.sleep(10)
            assert world.mistakes(has_names=False) == []
        world.fail("engine", 1)
        await asyncio.sleep(40)
        assert world.mistakes(has_names=False) == []

    simulate(seed, scenario)


@pytest.mark.parametrize("seed", range(3))
def test_a_stopped_container_keeps_its_lease_from_others(simulate, seed):
    async def scenario(world):
        engine, world.host.stall_rate = world.engine, 0  # a stalled inspection looks like a start
        before = {each: each.address for each in engine.all.values()}
        for each in before:
            await engine.stop(each)
        await engine.start(world.create("new"))
        world.fail("managers", 10**6)
        await engine.start(refused := world.create("refused"))
        refused.should_run = False
        for each in before:
            await engine.start(each)
        await asyncio.sleep(10)
        assert {each: each.address for each in before} == before
        assert "no connection to a manager. Try again later" in refused.error

    simulate(seed, scenario)


def test_ten_containers_without_leases_delay_the_engine_as_long_as_one(simulate):
    async def scenario(world):
        world.engine.crash()
        world.fail("managers", 100)
        for number in range(10):
            world.create(f"new{number}")
        began = asyncio.get_running_loop().time()
        await asyncio.sleep(0)
        await world.boot()
        assert asyncio.get_running_loop().time() - began < 45
        await asyncio.sleep(200)
        assert world.mistakes() == []

    simulate(1, scenario)
