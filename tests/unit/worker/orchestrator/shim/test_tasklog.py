"""Tests of writing, rotating and reading a task's log."""

import tracemalloc
from functools import partial
from pathlib import Path

import pytest

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.orchestrator.log_options import MAX_ATTRIBUTES_BYTES
from swarmnet.worker.orchestrator.log_queries import read_logs
from swarmnet.worker.orchestrator.shim import tasklog
from swarmnet.worker.orchestrator.shim.tasklog import MAX_LINE_BYTES, Writer, read, segments, tail

make_writer = partial(Writer, link_prefix="", attributes="", hold="")


def logged(folder: Path, position: int = 0) -> list[bytes]:
    return [line.data for line in read(str(folder), position)[0]]


def test_lines_come_back_with_their_time_and_stream(tmp_path: Path) -> None:
    writer = make_writer(str(tmp_path))
    writer.feed("o", b"one\ntw", 1)
    writer.feed("e", b"bad\n", 2)
    writer.feed("o", b"o\n", 3)
    lines = read(str(tmp_path), 0)[0]
    assert [(line.at_ns, line.error, line.data) for line in lines] == [
        (1, False, b"one"),
        (2, True, b"bad"),
        (3, False, b"two"),
    ]


def test_incomplete_line_is_written_at_eof(tmp_path: Path) -> None:
    writer = make_writer(str(tmp_path))
    writer.feed("o", b"rest", 1)
    assert logged(tmp_path) == []
    writer.feed("o", b"", 2)
    writer.feed("o", b"", 2)
    assert logged(tmp_path) == [b"rest"]


@pytest.mark.parametrize("end", [b"", b"\n"])
def test_long_line_is_split_without_loss(tmp_path: Path, end: bytes) -> None:
    writer = make_writer(str(tmp_path))
    long = b"x" * (2 * MAX_LINE_BYTES + 5)
    writer.feed("o", long + end, 1)
    writer.feed("o", b"", 2)
    lines = read(str(tmp_path), 0)[0]
    assert b"".join(line.data for line in lines) == long
    assert [line.continued for line in lines] == [True, True, not end]


def test_reader_counts_deleted_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasklog, "SEGMENT_BYTES", 1000)
    writer = make_writer(str(tmp_path))
    position, seen = 0, []
    for number in range(200):
        writer.feed("o", b"%d\n" % number, 1)
        if number % 7 == 0:
            while (batch := read(str(tmp_path), position))[0]:
                seen += [int(line.data) for line in batch[0]]
                position = batch[1]
    assert seen == list(range(197))
    assert len(segments(str(tmp_path))) == 2
    writer.feed("o", b"more\n" * 200, 1)
    assert read(str(tmp_path), 7)[2] == segments(str(tmp_path))[0] - 7
    assert logged(tmp_path, 0)[0] == logged(tmp_path, segments(str(tmp_path))[0])[0]


@pytest.mark.parametrize(("wanted", "found"), [(0, 0), (1, 1), (3, 3), (90, 90), (10_000, None)])
def test_tail_spans_segments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wanted: int, found: int | None
) -> None:
    monkeypatch.setattr(tasklog, "SEGMENT_BYTES", 1000)
    writer = make_writer(str(tmp_path))
    for number in range(200):
        writer.feed("o", b"%d\n" % number, 1)
    position, lines = tail(str(tmp_path), wanted), []
    while (some := read(str(tmp_path), position))[0]:
        lines += some[0]
        position = some[1]
    assert lines == [] or lines[-1].data == b"199"
    assert len(lines) == found or (found is None and len(lines) > 90)


def test_a_log_that_is_not_there_is_empty(tmp_path: Path) -> None:
    assert read(str(tmp_path), 5) == ([], 5, 0)
    assert tail(str(tmp_path), 3) == 0


def test_corrupt_records_are_skipped(tmp_path: Path) -> None:
    writer = make_writer(str(tmp_path))
    writer.feed("o", b"one\n", 1)
    with (tmp_path / f"log.{0:020}").open("ab") as file:
        file.write(bytes(50) + b"\n17\n")
    writer.feed("o", b"two\n", 2)
    assert logged(tmp_path) == [b"one", b"two"]


def test_busy_task_leaves_room_for_others_in_a_reply(tmp_path: Path) -> None:
    for name, lines in (("chatty", 200_000), ("quiet", 3)):
        (tmp_path / name).mkdir()
        make_writer(str(tmp_path / name)).feed("o", b"a line of some length\n" * lines, 1)
    positions = [dispatcher.LogPosition(task_id=name, tail=-1) for name in ("chatty", "quiet")]
    answer = read_logs(dispatcher.LogQuestion(tasks=positions), tmp_path.joinpath)
    assert sum(line.task_id == "quiet" for line in answer.lines) == 3
    assert sum(line.task_id == "chatty" for line in answer.lines) > 1000
    assert answer.more
    assert answer.ByteSize() < 2 << 20


@pytest.mark.parametrize("torn", [b"", b"17 o. cut sh"])
def test_new_writer_continues_a_rotated_log(tmp_path, torn):
    folder = str(tmp_path)
    make_writer(folder, 50).feed("o", b"x" * 50 + b"\nold\n", 1)
    position = tasklog.tail(folder, 0)
    with max(tmp_path.glob("log.*")).open("ab") as file:
        file.write(torn)
    make_writer(folder, 50).feed("o", b"new\n", 2)
    assert [each.data for each in tasklog.read(folder, position)[0]] == [b"new"]


def test_log_resumes_after_a_failed_rotation(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError("no inodes")

    writer = make_writer(str(tmp_path), 50, 3)
    writer.feed("o", b"first\n", 1)
    with monkeypatch.context() as patch:
        patch.setattr(tasklog.os, "open", refuse)
        writer.feed("o", b"x" * 50 + b"\nlost\n", 2)
    writer.feed("o", b"again\n", 3)
    assert logged(tmp_path, read(str(tmp_path), 0)[1]) == [
        b"swarmnet: 10 bytes of output could not be written to this log",
        b"again",
    ]


def test_readers_skip_the_longest_attributes(tmp_path: Path) -> None:
    make_writer(str(tmp_path), attributes="a" * MAX_ATTRIBUTES_BYTES).feed(
        "e", b"x" * MAX_LINE_BYTES + b"y z\n", 1
    )
    lines = read(str(tmp_path), 0, max_bytes=1)[0]
    assert [(len(each.data), each.error, each.continued) for each in lines[:1]] == [
        (MAX_LINE_BYTES, True, True)
    ]
    assert logged(tmp_path)[1:] == [b"y z"]


def test_attributes_do_not_multiply_the_writers_memory(tmp_path: Path) -> None:
    writer = make_writer(str(tmp_path), attributes="a" * MAX_ATTRIBUTES_BYTES)
    tracemalloc.start()
    try:
        writer.feed("o", b"\n" * 1000, 1)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def inodes(folder: Path, pattern: str) -> list[int]:
    return [each.stat().st_ino for each in sorted(folder.glob(pattern))]


def test_links_follow_the_rotation(tmp_path: Path) -> None:
    writer = make_writer(str(tmp_path), 100, 3, link_prefix=f"{tmp_path}/web@")
    writer.feed("o", b"a line\n" * 101, 1)
    assert inodes(tmp_path, "web@*.log") == inodes(tmp_path, "log.*")
    assert len(inodes(tmp_path, "log.*")) == 3


def test_failed_link_loses_no_line_and_is_made_later(tmp_path: Path) -> None:
    writer = make_writer(str(tmp_path), link_prefix=f"{tmp_path}/links/web@")
    writer.feed("o", b"one\n", 1)
    (tmp_path / "links").mkdir()
    writer.feed("o", b"two\n", 2)
    assert [each.read_bytes() for each in tmp_path.glob("links/*")] == [b"1 o. one\n2 o. two\n"]


@pytest.mark.parametrize("is_log_kept", [True, False])
def test_link_shows_the_log_of_a_restarted_task(tmp_path: Path, is_log_kept: bool) -> None:
    make_writer(str(tmp_path), link_prefix=f"{tmp_path}/web@").feed("o", b"one\n", 1)
    if not is_log_kept:
        next(tmp_path.glob("log.*")).unlink()
    make_writer(str(tmp_path), link_prefix=f"{tmp_path}/web@").feed("o", b"two\n", 2)
    assert inodes(tmp_path, "web@*.log") == inodes(tmp_path, "log.*")


@pytest.mark.parametrize(
    ("bound", "value", "kept"),
    [
        ("MAX_HELD_BYTES", 1 << 20, 21),
        ("MAX_HELD_BYTES", 350, 5),
        ("_MAX_HELD_SEGMENTS", 4, 6),
        ("_has_room", lambda _: False, 2),
    ],
)
def test_hold_keeps_segments_within_its_bounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bound: str, value: object, kept: int
) -> None:
    monkeypatch.setattr(tasklog, "_KEPT_FREE_BYTES", 0)
    monkeypatch.setattr(tasklog, bound, value)
    folder, hold = str(tmp_path), tmp_path / "hold"
    hold.touch()
    make_writer(folder, 100, hold=str(hold), link_prefix=f"{folder}/web@").feed("o", b"line\n" * 200, 1)
    assert segments(folder) == list(range(0, 2001, 100))[-kept:]
    assert len(inodes(tmp_path, "web@*.log")) <= 2
    tasklog.release(folder, str(hold))
    assert segments(folder) == [1900, 2000]
