"""Task logs read from a real Docker engine."""

import asyncio

import pytest
from tests.engine.test_containers import NAME, TASK, Bench, bench, engine, namespace
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types

__all__ = ["bench", "engine", "namespace"]


class Reader:
    def __init__(self, bench: Bench) -> None:
        self._containers = bench.backend
        self._next = dispatcher.LogPosition(task_id=TASK, tail=-1)
        self.gaps: list[types.LogGap] = []

    async def read(self) -> list[types.LogLine]:
        """Return all lines logged since the last read."""
        lines: list[types.LogLine] = []
        while True:
            answer = await self._containers.read_logs(dispatcher.LogQuestion(tasks=[self._next]))
            lines += answer.lines
            self.gaps += answer.gaps
            (self._next,) = answer.next
            if not answer.more:
                return lines

    async def until(self, *texts: bytes) -> list[bytes]:
        """Read until each of `texts` has appeared as a line, and return all lines read."""
        lines: list[bytes] = []
        async with asyncio.timeout(TIMEOUT_S):
            while not {*texts} <= {*lines}:
                lines += [each.data for each in await self.read()]
        return lines


async def test_binary_and_long_lines_are_read(bench: Bench) -> None:
    long = "head -c 40000 /dev/zero | tr '\\0' x; echo"
    bench.start("sh", "-c", rf"printf '10%%\r20%%\n\377\f\342\200\250.\n'; {long}; printf last")
    await bench.reached(types.TASK_STATE_COMPLETE)
    lines = await Reader(bench).read()
    replacement = "\ufffd"  # the engine stores logs as JSON
    assert [each.data.decode() for each in lines[:2]] == ["10%\r20%", f"{replacement}\f\u2028."]
    assert [each.continued for each in lines] == [False, False, True, True, False, True]
    assert b"".join(each.data for each in lines[2:5]) == b"x" * 40_000
    assert lines[5].data == b"last"


async def test_a_log_is_followed_to_its_end(bench: Bench) -> None:
    script = "echo 1; echo 2 >&2; until test -e /go; do sleep 0.1; done; echo 3; trap 'echo 4; exit' TERM"
    bench.start("sh", "-c", f"{script}; while :; do sleep 0.1; done")
    await bench.reached(types.TASK_STATE_RUNNING)
    reader, other = Reader(bench), Reader(bench)
    first_lines = await reader.until(b"1", b"2")
    assert sorted(first_lines) == [b"1", b"2"]  # stdout and stderr interleave in any order
    assert await reader.read() == []
    bench.engine.docker("exec", NAME, "touch", "/go")
    assert await reader.until(b"3") == [b"3"]
    bench.containers.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
    assert [each.data for each in await reader.read()] == [b"4"]
    assert await reader.read() == []
    assert sorted(each.data for each in await other.read()) == [b"1", b"2", b"3", b"4"]


async def test_container_gets_tty_oom_score_log_driver_and_volume_options(bench: Bench) -> None:
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=64k"}
    service_spec = types.ServiceSpec(
        tty=True,
        oom_score_adj=321,
        log_driver=types.LogDriver(name="json-file", options={"max-size": "1m"}),
        mounts=[types.Mount(source="kept-in-memory", target="/data", volume_options=options)],
    )
    mounted = "grep -c '/data tmpfs.*size=64k' /proc/mounts"
    bench.start(
        "sh",
        "-c",
        f"test -t 1 && echo terminal; cat /proc/self/oom_score_adj; {mounted}",
        service_spec=service_spec,
    )
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert [each.data for each in await Reader(bench).read()] == [b"terminal", b"321", b"1"]
    bench.containers.forget(TASK)
    await bench.until(lambda: TASK not in bench.containers.statuses())
    assert await bench.backend.volumes.remove_volume("kept-in-memory", with_foreign=False)


@pytest.mark.parametrize("driver", ["json-file", "local"])
@pytest.mark.parametrize(("count", "is_rotated"), [(10, False), (5000, True)])
async def test_rotation_is_reported(bench: Bench, driver: str, count: int, is_rotated: bool) -> None:
    limited = types.LogDriver(name=driver, options={"max-size": "20k", "max-file": "3"})
    bench.start("sh", "-c", f"seq {count}", service_spec=types.ServiceSpec(log_driver=limited))
    await bench.reached(types.TASK_STATE_COMPLETE)
    reader = Reader(bench)
    assert (len(await reader.read()) < count, len(reader.gaps)) == (is_rotated, is_rotated)


async def test_follower_gets_a_burst_that_spans_several_files(bench: Bench) -> None:
    limited = types.LogDriver(name="json-file", options={"max-size": "300k", "max-file": "20"})
    script = "echo 0; until test -e /go; do sleep 0.1; done; seq 30000; exec sleep 900"
    bench.start("sh", "-c", script, service_spec=types.ServiceSpec(log_driver=limited))
    await bench.reached(types.TASK_STATE_RUNNING)
    reader = Reader(bench)
    await reader.until(b"0")
    assert await reader.read() == []
    bench.engine.docker("exec", NAME, "touch", "/go")
    await Reader(bench).until(b"30000")  # meanwhile, the engine has to wait for the first reader
    assert await reader.until(b"30000") == [b"%d" % number for number in range(1, 30001)]
    assert not reader.gaps
