"""Three Raft processes whose disks fill up.

Writes fail with a clear reason, nothing is lost, and writes resume without a restart once there is space.
"""

from contextlib import ExitStack
from pathlib import Path

from tests.e2e.raft_process import RaftProcess
from tests.e2e.small_disk import SmallDisk, small_disk
from tests.e2e.test_raft_cluster import Swarm, swarm
from tests.support.waiting import retry
from tests.unit.raft_cluster import name_of

DISK_MIB = 80
WORD_BYTES = 8_000
SEGMENT_WORDS = 8 * 2**20 // WORD_BYTES
FULL = "RESOURCE_EXHAUSTED"


async def refused(group: Swarm) -> RaftProcess:
    """Wait until a leader refuses a write for lack of disk space, and return it. It may no longer lead."""
    while True:
        for process in group.processes:
            if FULL in process.reasons:
                return process
        await (await group.leader()).next_change()


async def wait_caught_up(follower: RaftProcess, leader: RaftProcess) -> None:
    """Wait until the follower has applied everything that the leader has now."""
    wanted = len(await leader.dump())

    async def check() -> None:
        if len(await follower.dump()) < wanted:
            raise TimeoutError

    await retry(check, TimeoutError)


async def test_full_disks_pause_writes_without_data_loss(tmp_path: Path) -> None:
    with ExitStack() as stack:
        disks = {
            name: stack.enter_context(small_disk(tmp_path / name, DISK_MIB))
            for name in map(name_of, (1, 2, 3))
        }
        async with swarm(tmp_path, log_entries=1_000_000, padding_bytes=WORD_BYTES) as group:
            await check_full_follower(group, disks)
            await check_full_leader(group, disks)
            await check_both_followers_full(group, disks)
            await check_all_full(group, disks)
            assert all(each.process and each.process.returncode is None for each in group.processes)
            await group.check_nothing_lost()


async def check_full_follower(group: Swarm, disks: dict[str, SmallDisk]) -> None:
    leader = await group.leader()
    follower = next(each for each in group.processes if each is not leader)
    disk = disks[follower.manager.node_id]
    disk.fill()
    await group.acknowledge_more(2 * SEGMENT_WORDS)
    assert len(await follower.dump()) < SEGMENT_WORDS
    assert not follower.leads
    disk.free()
    await wait_caught_up(follower, leader)


async def check_full_leader(group: Swarm, disks: dict[str, SmallDisk]) -> None:
    for process in group.processes:
        process.reasons.clear()
    leader = await group.leader()
    disk = disks[leader.manager.node_id]
    disk.fill()
    assert await refused(group) is leader
    while leader.leads:
        await leader.next_change()
    await group.acknowledge_more(SEGMENT_WORDS)
    disk.free()
    await wait_caught_up(leader, await group.leader())


async def check_both_followers_full(group: Swarm, disks: dict[str, SmallDisk]) -> None:
    for process in group.processes:
        process.reasons.clear()
    leader = await group.leader()
    others = [disk for node_id, disk in disks.items() if node_id != leader.manager.node_id]
    for disk in others:
        disk.fill()
    assert await refused(group) is leader
    assert leader.leads
    for disk in others:
        disk.free()
    await group.acknowledge_more(100)


async def check_all_full(group: Swarm, disks: dict[str, SmallDisk]) -> None:
    for process in group.processes:
        process.reasons.clear()
    for disk in disks.values():
        disk.fill()
    await refused(group)
    for disk in disks.values():
        disk.free()
    await group.acknowledge_more(100)
