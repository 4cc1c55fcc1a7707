"""A request for process tasks' logs reads what it must, and ends."""

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.log_cursors import LogCursors
from swarmnet.worker.orchestrator.log_queries import read_logs
from swarmnet.worker.orchestrator.shim.tasklog import Writer

KILOBYTE = b"x" * 999 + b"\n"
MAX_ROUNDS = 20


class Node:
    """A node with running tasks, and one reader of their logs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.tasks: list[types.Task] = []
        self.rounds = 0
        self.piece = control.ServiceLogsPiece()

    def start(self, name: str, segment_bytes: int = 0, kept_segments: int = 0) -> Writer:
        (self.folder / name).mkdir()
        self.tasks.append(types.Task(meta=types.Meta(id=name), node_id="n", state=types.TASK_STATE_RUNNING))
        return Writer(
            str(self.folder / name), segment_bytes, kept_segments, link_prefix="", attributes="", hold=""
        )

    def read(
        self, cursors: LogCursors, meanwhile: Callable[[], object] = lambda: None
    ) -> Sequence[types.LogLine]:
        """Read until the reader would end or pause. `meanwhile` runs after each round."""
        piece = self.piece = control.ServiceLogsPiece()
        for self.rounds in range(1, MAX_ROUNDS):
            for question in cursors.questions(self.tasks).values():
                answer = dispatcher.Answer(logs=read_logs(question.logs, self.folder.joinpath))
                cursors.record_answer("n", types.Node(hostname="w1"), answer, piece)
            meanwhile()
            if not cursors.more:
                return piece.lines
        pytest.fail("the reader chases the log")


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def request(since_ns: int = 0, **fields: int) -> LogCursors:
    return LogCursors(control.ServiceLogsRequest(since={"nanos": since_ns}, **fields), "reader")  # type: ignore[arg-type]


@pytest.mark.parametrize("kept_segments", [100, 8])
def test_request_ends_although_tasks_write_faster_than_it_reads(node: Node, kept_segments: int) -> None:
    writers = [node.start(name, 500_000, kept_segments) for name in ("short", "long")]
    for writer, lines in zip(writers, (3, 2500), strict=True):
        writer.feed("o", KILOBYTE * lines, 1)
    lines = node.read(request(), lambda: [each.feed("o", KILOBYTE * 1500, 2) for each in writers])
    assert {line.at.nanos for line in lines} == {1}
    assert len(lines) == 2503 or kept_segments == 8, "only rotation loses lines"
    assert sum(gap.bytes for gap in node.piece.gaps) == (2503 - len(lines)) * (len(KILOBYTE) + 5)


def test_tail_is_fixed_even_for_tasks_that_the_first_reply_has_no_room_for(node: Node) -> None:
    writers = [node.start(f"t{number}") for number in range(40)]
    for writer in writers:
        writer.feed("o", KILOBYTE * 45, 1)
    lines = node.read(request(tail=40), lambda: [each.feed("o", b"new\n", 2) for each in writers])
    assert node.rounds > 1
    assert [line.at.nanos for line in lines] == [1] * 40 * 40


def test_request_ignores_tasks_that_start_later(node: Node) -> None:
    node.start("first").feed("o", KILOBYTE * 1500, 1)
    lines = node.read(request(), lambda: node.start(f"t{node.rounds}").feed("o", b"new\n", 2))
    assert {line.task_id for line in lines} == {"first"}


def test_request_ends_at_an_incomplete_record(node: Node) -> None:
    node.start("t").feed("o", b"whole\n", 1)
    with next(node.folder.glob("t/log.*")).open("ab") as file:
        file.write(b"2 o. cut sh")
    assert [line.data for line in node.read(request())] == [b"whole"]


def test_follower_pauses_once_it_has_caught_up_and_misses_nothing(node: Node) -> None:
    writer, cursors = node.start("t"), request(follow=True, tail=0)
    assert not node.read(cursors, lambda: writer.feed("o", b"line\n", 1))
    for _ in range(3):
        assert len(node.read(cursors, lambda: writer.feed("o", b"line\n", 1))) == 1
        assert node.rounds == 1


def test_since_skips_older_output(node: Node) -> None:
    writer = node.start("t", 1_000_000, 5)
    for at_ns in range(1, 701):
        writer.feed("o", KILOBYTE * 10, at_ns)
    assert [line.at.nanos for line in node.read(request(since_ns=700))] == [700] * 10
    assert node.rounds <= 2, "the last lines are in at most two segments"
    assert len(list(node.folder.glob("t/times.*"))) <= 5


@pytest.mark.parametrize("index", ["whole", "missing", "gaps", "torn"])
def test_since_finds_lines_from_before_the_clock_stepped_back(node: Node, index: str) -> None:
    writer = node.start("t", 400_000, 10)
    times = [*range(100, 150), 900, *range(50), *range(480, 520), *range(100), 500]
    for at_ns in times:
        writer.feed("o", KILOBYTE * 10, at_ns)
    for file in node.folder.glob("t/times.*"):
        entries = file.read_bytes().splitlines(keepends=True)
        if index == "missing":
            file.unlink()
        elif index == "gaps":
            file.write_bytes(b"".join(each for each in entries if not each.endswith(b" 900\n")))
        elif index == "torn":
            file.write_bytes(b"".join(entries).replace(b" 900\n", b" 9"))
    lines = node.read(request(since_ns=500))
    assert [line.at.nanos for line in lines] == [each for each in times if each >= 500 for _ in range(10)]


def test_follower_with_a_tail_gets_all_lines_of_a_task_that_starts_later(node: Node) -> None:
    cursors = request(follow=True, tail=0)
    node.start("old").feed("o", b"before\n", 1)
    assert not node.read(cursors)
    node.start("new").feed("o", b"one\ntwo\n", 2)
    assert len(node.read(cursors)) == 2


@pytest.mark.parametrize(
    ("asked", "lines", "is_reported"),
    [
        ({}, 15, True),
        ({"tail": 0}, 0, False),
        ({"tail": 15}, 15, False),
        ({"tail": 16}, 15, True),
        ({"since_ns": 129}, 15, True),
        ({"since_ns": 131}, 14, False),
        ({"since_ns": 999}, 0, False),
    ],
)
@pytest.mark.parametrize("size", [100, 10_000])
def test_rotation_is_reported_unless_the_request_excludes_it(
    node: Node, asked: dict[str, int], lines: int, is_reported: bool, size: int
) -> None:
    writer = node.start("t", 10 * size)
    for at_ns in range(100, 145):
        writer.feed("o", b"x" * (size - 8) + b"\n", at_ns)
    assert len(node.read(request(**asked))) == lines
    message = (
        f"task t on w1: {30 * size} bytes of output before 1970-01-01T00:00:00.000000130Z were rotated away"
    )
    assert node.piece.warnings == [message] * is_reported


def test_follower_is_told_what_rotation_took_from_it(node: Node) -> None:
    writer, cursors = node.start("t", 100), request(follow=True)
    writer.feed("o", b"seen\n" * 3, 1)
    node.read(cursors)
    writer.feed("o", b"more\n" * 42, 2)
    assert len(node.read(cursors)) == 15
    assert [(gap.cause, gap.bytes) for gap in node.piece.gaps] == [(types.LOG_GAP_CAUSE_ROTATED, 270)]


def test_follower_reads_the_last_lines_of_a_deleted_task(node: Node) -> None:
    writer, cursors = node.start("t"), request(follow=True)
    node.read(cursors)
    writer.feed("o", b"bye\n", 1)
    node.tasks.clear()
    assert [line.data for line in node.read(cursors)] == [b"bye"]
    node.read(cursors)
    assert not cursors.questions([])


@pytest.mark.parametrize("has_started", [True, False])
def test_deleted_log_is_reported_once(node: Node, has_started: bool) -> None:
    node.start("t")
    if has_started:
        node.tasks[0].started_at.FromSeconds(1)
    shutil.rmtree(node.folder / "t")
    cursors = request(follow=True)
    node.read(cursors)
    assert node.piece.warnings == ["task t on w1: its log has been deleted"] * has_started
    node.read(cursors)
    assert not node.piece.warnings


def test_resumed_follower_neither_misses_nor_repeats_lines_of_the_same_time(node: Node) -> None:
    writer = node.start("t")
    writer.feed("o", b"one\n", 1)
    node.read(request(follow=True))
    writer.feed("o", b"two\n", 1)
    resumed = control.ServiceLogsRequest(follow=True, positions=node.piece.positions)
    assert [line.data for line in node.read(LogCursors(resumed, "next"))] == [b"two"]
