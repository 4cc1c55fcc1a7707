"""`Deadlines` expires many keys with one timer; `StepBatch` groups the calls of one loop iteration."""

import asyncio

from tests.support.timeouts import TIMEOUT_S

from swarmnet.host.aio.deadlines import Deadlines
from swarmnet.manager.raft.thread import StepBatch


async def test_each_key_expires_once_in_order() -> None:
    expired = asyncio.Queue[str]()
    deadlines = Deadlines(expired.put_nowait)
    begun = asyncio.get_running_loop().time()
    for key, seconds in (("late", 0.09), ("soon", 0.03), ("never", 60.0), ("later", 0.06)):
        deadlines.add(key, seconds)
    due = sorted(["soon", "later", "late"], key=deadlines._ends_at.get)  # adding them takes time, too
    async with asyncio.timeout(TIMEOUT_S):
        assert [await expired.get() for _ in range(3)] == due
    assert asyncio.get_running_loop().time() - begun >= 0.09
    assert expired.empty()
    deadlines.close()


async def test_overdue_keys_expire_in_order() -> None:
    expired = asyncio.Queue[str]()
    deadlines = Deadlines(expired.put_nowait)
    for key, seconds in (("late", -1000), ("soon", -3000), ("later", -2000)):
        deadlines.add(key, seconds)
    async with asyncio.timeout(TIMEOUT_S):
        assert [await expired.get() for _ in range(3)] == ["soon", "later", "late"]


async def test_discarded_key_does_not_expire() -> None:
    expired = asyncio.Queue[str]()
    deadlines = Deadlines(expired.put_nowait)
    deadlines.add("gone", 0.01)
    deadlines.add("kept", 0.03)
    deadlines.discard("gone")
    async with asyncio.timeout(TIMEOUT_S):
        assert await expired.get() == "kept"


async def test_nothing_expires_after_close() -> None:
    expired: list[str] = []
    deadlines = Deadlines(expired.append)
    deadlines.add("one", 0.0)
    deadlines.close()
    await asyncio.sleep(0.02)
    assert expired == []


async def test_expiry_callback_may_add_a_deadline() -> None:
    expired = asyncio.Queue[str]()

    def again(key: str) -> None:
        expired.put_nowait(key)
        if expired.qsize() < 3:
            deadlines.add(key, 0.0)
        else:
            done.set()

    done = asyncio.Event()
    deadlines = Deadlines(again)
    deadlines.add("again", 0.0)
    async with asyncio.timeout(TIMEOUT_S):
        await done.wait()
    assert expired.qsize() == 3


async def test_step_batch_submits_each_loop_iteration_together_in_order() -> None:
    handed: list[list[str]] = []
    turn = StepBatch(asyncio.get_running_loop(), lambda *acts: handed.append([act() for act in acts]))

    async def ask(name: str) -> None:
        turn.add(lambda: name)  # type: ignore[arg-type]

    await asyncio.gather(*(ask(name) for name in "abc"))
    await asyncio.sleep(0)
    await asyncio.gather(*(ask(name) for name in "de"))
    await asyncio.sleep(0)
    assert handed == [["a", "b", "c"], ["d", "e"]]
