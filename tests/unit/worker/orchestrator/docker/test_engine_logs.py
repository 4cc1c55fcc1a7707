"""Tests of reading container logs of any content and size from the Docker engine."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path

import pytest
from aiohttp import ClientError
from tests.support.timeouts import TIMEOUT_S
from tests.unit.fake_engine import FakeEngine, frame

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.docker import frames, logs
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.logs import Limits, Logs

START = 1_700_000_000 * 10**9
MAX_BYTES = 64 * 1024


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[FakeEngine]:
    engine = FakeEngine(tmp_path / "docker.sock")
    async with engine.serving():
        yield engine


class Reader:
    """A log reader that pages through a log as a manager does."""

    def __init__(self, logs: Logs, tail: int = -1, task: str = "t") -> None:
        self._logs = logs
        self.next = dispatcher.LogPosition(task_id=task, tail=tail)
        self.more = True
        self.since_ns = 0
        self.gaps: list[types.LogGap] = []

    async def ask(
        self, *, ended: bool = False, max_bytes: int = MAX_BYTES, wait_s: float = TIMEOUT_S
    ) -> list[types.LogLine]:
        until = asyncio.get_running_loop().time() + wait_s
        answer = await self._logs.read(
            "c", self.next, self.since_ns, ended=ended, limits=Limits(max_bytes, until)
        )
        (self.next,), self.more = answer.next, answer.more
        self.gaps += answer.gaps
        return list(answer.lines)

    async def all(self, *, ended: bool = False) -> list[types.LogLine]:
        """Read all lines written so far."""
        lines = await self.ask(ended=ended)
        while self.more:
            lines += await self.ask(ended=ended)
        return lines


@pytest.fixture
async def client(engine: FakeEngine) -> AsyncIterator[Logs]:
    client = Engine(engine.url)
    reading = Logs(client)
    yield reading
    reading.close()
    await client.close()


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"10%\r20%",
        b"page\fpage",
        "line\u2028or\u0085not".encode(),
        b"\xff\xfe\x00",
        b" two  spaces ",
        b"x" * 16000,
    ],
)
async def test_line_content_is_preserved(engine: FakeEngine, client: Logs, text: bytes) -> None:
    engine.write(START, text + b"\n")
    engine.write(START + 1, b"next\n", error=True)
    lines = await Reader(client).all()
    assert [(each.data, each.error, each.continued) for each in lines] == [
        (text, False, False),
        (b"next", True, False),
    ]
    assert [each.at.ToNanoseconds() for each in lines] == [START, START + 1]


async def test_long_line_is_returned_in_continued_parts(engine: FakeEngine, client: Logs) -> None:
    for _ in range(2):
        engine.write(START, b"x" * 16384)
    engine.write(START, b"end\n")
    lines = await Reader(client).all()
    assert [(len(each.data), each.continued) for each in lines] == [(16384, True), (16384, True), (3, False)]


async def test_long_line_is_not_split_across_replies(engine: FakeEngine, client: Logs) -> None:
    engine.write(START, b"short\n")
    for _ in range(3):
        engine.write(START + 1, b"x" * 16384)
    engine.write(START + 1, b"end\n")
    reader = Reader(client)
    assert [each.data for each in await reader.ask(max_bytes=20_000)] == [b"short"]
    assert reader.next.position == START + 1
    assert sum(len(each.data) for each in await reader.all()) == 3 * 16384 + 3


def test_terminal_log_is_parsed_without_frames() -> None:
    at = b"2026-01-31T12:00:00.5Z"
    lines, rest = frames.read_lines("t", b"%b one\r\n%b two\r\n%b th" % (at, at, at), ended=False)
    assert ([each.data for each in lines], rest) == ([b"one", b"two"], at + b" th")
    lines, rest = frames.read_lines("t", rest, ended=True)
    assert ([each.data for each in lines], rest) == ([b"th"], b"")


async def test_endless_log_is_read_only_as_far_as_requested(engine: FakeEngine, client: Logs) -> None:
    engine.endless = ((START + n, frame(START + n, b"x" * 100 + b"\n")) for n in count())
    reader, got = Reader(client), 0
    for _ in range(20):
        lines = await reader.ask()
        assert reader.more
        got += sum(len(each.data) + 40 for each in lines)
    assert engine.histories == 1, "the engine searched the position once"
    assert got >= 19 * MAX_BYTES
    assert engine.sent_bytes - got < 2 << 20, "only the socket buffers are read ahead"
    assert engine.open == 1
    client.close()
    async with asyncio.timeout(TIMEOUT_S):
        while engine.open:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_parsing_runs_off_the_event_loop(
    engine: FakeEngine, client: Logs, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads, read = set(), frames.read_lines

    def noted(*arguments: object, **named: object) -> object:
        threads.add(threading.get_ident())
        return read(*arguments, **named)  # type: ignore[arg-type]

    monkeypatch.setattr(logs, "read_lines", noted)
    engine.write(START, b"x\n")
    assert len(await Reader(client).all()) == 1
    assert threads
    assert threading.get_ident() not in threads


async def test_following_reader_scans_the_history_once(engine: FakeEngine, client: Logs) -> None:
    for number in range(100):
        engine.write(START + number, b"%d\n" % number)
    readers = Reader(client), Reader(client)
    seen: list[list[bytes]] = [[], []]
    for number in range(100, 110):
        for reader, mine in zip(readers, seen, strict=True):
            mine += [each.data for each in await reader.all()]
        engine.write(START + number, b"%d\n" % number)
    engine.container["State"]["Running"] = False
    engine.written.set()
    for reader, mine in zip(readers, seen, strict=True):
        mine += [each.data for each in await reader.all(ended=True)]
        assert await reader.all(ended=True) == []
    assert seen == [[b"%d" % number for number in range(110)]] * 2
    assert engine.histories == 2


async def test_tail_returns_the_last_lines(engine: FakeEngine, client: Logs) -> None:
    for number in range(100):
        engine.write(START + number, b"%d\n" % number, error=number % 2 == 0)
    reader = Reader(client, tail=3)
    assert [each.data for each in await reader.all()] == [b"97", b"98", b"99"]
    engine.write(START + 100, b"new\n")
    assert [each.data for each in await reader.all()] == [b"new"]


async def test_idle_response_is_closed(
    engine: FakeEngine, client: Logs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "_IDLE_TIMEOUT_S", 0.01)
    engine.endless = ((START + n, frame(START + n, b"x\n")) for n in count())
    reader = Reader(client)
    first = await reader.ask()
    async with asyncio.timeout(TIMEOUT_S):
        while engine.open:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    engine.endless = ((START + n, frame(START + n, b"x\n")) for n in count())
    assert (await reader.ask())[0].at.ToNanoseconds() == first[-1].at.ToNanoseconds() + 1


async def test_concurrent_history_reads_are_limited(engine: FakeEngine, client: Logs) -> None:
    engine.write(START, b"x\n")
    others = [Reader(client, task=f"{number}") for number in range(logs._MAX_HISTORIES)]
    for other in others:
        await other.ask(max_bytes=1)
    reader = Reader(client)
    assert await reader.ask(wait_s=0.05) == []
    assert reader.more, "the caller must retry"
    assert [len(await each.all()) for each in (*others, reader)] == [1] * (len(others) + 1)


async def test_malformed_log_is_rejected(engine: FakeEngine, client: Logs) -> None:
    engine.endless = ((START, b"\x01\x00\x00\x00\xff\xff\xff\xff" + b"x" * MAX_BYTES) for _ in count())
    reader = Reader(client)
    with pytest.raises(ClientError, match="malformed log data"):
        await reader.all()


async def test_resumed_history_ends_where_the_log_did_at_first(engine: FakeEngine, client: Logs) -> None:
    for number in range(3):
        engine.write(START + number, b"old\n")
    reader = Reader(client)
    lines = await reader.ask(max_bytes=50)
    assert not reader.next.caught_up
    client.close()
    engine.write(time.time_ns() + 10**9, b"new\n")
    assert [each.data for each in lines + await reader.all()] == [b"old"] * 3
    assert reader.next.caught_up
    assert [each.data for each in await reader.all()] == [b"new"]


async def test_live_log_is_not_chased_beyond_the_present(engine: FakeEngine, client: Logs) -> None:
    engine.write(START, b"old\n")
    reader = Reader(client)
    await reader.all()
    for number in range(10):
        engine.write(time.time_ns() + 3600 * 10**9 + number, b"new\n")
    async with asyncio.timeout(TIMEOUT_S):
        while not await reader.ask(max_bytes=100):
            pass
    assert not reader.more


def write(engine: FakeEngine, numbers: range) -> None:
    for number in numbers:
        engine.write(START + number, b"%d\n" % number)


async def read_up_to(reader: Reader, last: int) -> list[int]:
    numbers: list[int] = []
    async with asyncio.timeout(TIMEOUT_S):
        while last not in numbers:
            numbers += [int(each.data) for each in await reader.all()]
    return numbers


@pytest.mark.parametrize(("earlier", "tail"), [(0, -1), (0, 0), (3, -1), (3, 0)])
@pytest.mark.parametrize("burst", [2, 50])
async def test_follower_gets_exactly_the_new_lines(
    engine: FakeEngine, client: Logs, monkeypatch: pytest.MonkeyPatch, earlier: int, tail: int, burst: int
) -> None:
    monkeypatch.setattr(logs, "_LAST_LINES", 10)
    write(engine, range(earlier))
    reader = Reader(client, tail)
    assert len(await reader.all()) == (earlier if tail else 0)
    write(engine, range(10, 10 + burst))
    assert await read_up_to(reader, 9 + burst) == list(range(10, 10 + burst))


LIMITED = {"Type": "json-file", "Config": {"max-size": "1k"}}


@pytest.mark.parametrize(
    ("config", "tail", "since", "is_reported"),
    [
        ({"Type": "json-file"}, -1, 0, False),
        (LIMITED, -1, 0, True),
        (LIMITED, 10, 0, False),
        (LIMITED, 11, 0, True),
        (LIMITED, -1, START + 5, True),
        (LIMITED, -1, START + 11, False),
    ],
)
async def test_possible_rotation_is_reported_unless_the_request_excludes_it(
    engine: FakeEngine, client: Logs, config: object, tail: int, since: int, is_reported: bool
) -> None:
    engine.container["HostConfig"] = {"LogConfig": config}
    write(engine, range(10, 20))
    reader = Reader(client, tail)
    reader.since_ns = since
    await reader.all()
    assert [gap.cause for gap in reader.gaps] == [types.LOG_GAP_CAUSE_MAYBE_ROTATED] * is_reported


async def test_follower_that_rotation_overtakes_is_told(engine: FakeEngine, client: Logs) -> None:
    engine.container["HostConfig"] = {"LogConfig": LIMITED}
    write(engine, range(2))
    reader = Reader(client, tail=1)
    await reader.all()
    write(engine, range(2, 3))
    await read_up_to(reader, 2)
    write(engine, range(50, 100))  # the live response passes over the lines in between
    await reader.ask(max_bytes=1)
    del engine.lines[:3]
    assert await read_up_to(reader, 99) == list(range(50, 100))
    assert [(gap.cause, gap.before.ToNanoseconds()) for gap in reader.gaps] == [
        (types.LOG_GAP_CAUSE_ROTATED, START + 50)
    ]
