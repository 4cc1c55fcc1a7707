"""Tests that `service logs` is byte-exact in a pipe and escaped on a terminal."""

import io
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import ServiceLogsPiece, ServiceLogsRequest
from swarmnet.cli.commands.exec_session import _output_writer
from swarmnet.cli.commands.service.logs import Printer, print_logs
from swarmnet.core.errors import FailedPrecondition

SESSION: Any = None


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def printer(monkeypatch: pytest.MonkeyPatch) -> Printer:
    printer = Printer(SESSION, timestamps=False, raw=False, ids=True, whole=False)
    monkeypatch.setattr(printer, "_labels", {"t": "web.1"})
    return printer


@pytest.mark.parametrize(
    "data", [b"10%\r20%", b"\xff\xfe\x00", b"\x1b]0;title\x07", "a\u2028b".encode(), b"a\fb"]
)
def test_pipe_gets_the_exact_bytes(
    printer: Printer, capfdbinary: pytest.CaptureFixture[bytes], data: bytes
) -> None:
    printer.print(types.LogLine(task_id="t", data=data))
    assert capfdbinary.readouterr().out == b"web.1    | " + data + b"\n"


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"10%\r20%\r", "10%^M20%"),
        (b"\x1b]0;title\x07", "^[]0;title^G"),
        (b"\x1b[2J\x1b[31mred", "^[[2J\x1b[31mred\x1b[0m"),
        (b"tab\there \xff", "tab\there \ufffd"),
        ("\u009b2J".encode(), "\\x9b2J"),
    ],
)
def test_terminal_gets_escaped_control_characters(
    printer: Printer, monkeypatch: pytest.MonkeyPatch, data: bytes, shown: str
) -> None:
    monkeypatch.setattr(sys, "stdout", Terminal(written := io.BytesIO(), encoding="utf-8"))
    printer.print(types.LogLine(task_id="t", data=data))
    assert written.getvalue().decode() == f"web.1    | {shown}\n"


def test_consecutive_lines_of_a_stream_are_written_together(
    printer: Printer, monkeypatch: pytest.MonkeyPatch
) -> None:
    writes = []
    monkeypatch.setattr("click.echo", lambda data, err, nl: writes.append((err, data)))
    printer.print(
        types.LogLine(task_id="t", data=b"a"),
        types.LogLine(task_id="t", data=b"b"),
        types.LogLine(task_id="t", data=b"d", continued=True),
        types.LogLine(task_id="t", data=b"c", error=True),
    )
    printer.flush_partial()
    assert writes == [
        (False, b"web.1    | a\nweb.1    | b\n"),
        (True, b"web.1    | c\n"),
        (False, b"web.1    | d\n"),
    ]


def test_unterminated_colour_sequence_is_not_buffered_forever() -> None:
    show = _output_writer(Terminal(written := io.BytesIO(), encoding="utf-8"), raw=False)
    show(b"\x1b[" + b"0" * 1000)
    assert written.getvalue() == b"^[[" + b"0" * 1000


def test_line_fragments_are_joined_up_to_the_maximum_length(
    printer: Printer, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    for _ in range(100):
        printer.print(types.LogLine(task_id="t", data=b"x" * 16384, continued=True))
    printer.print(types.LogLine(task_id="t", data=b"end"))
    lines = capfdbinary.readouterr().out.splitlines()
    assert [len(each) - len(b"web.1    | ") for each in lines] == [64 * 16384, 36 * 16384 + 3]


def test_gap_is_named_in_its_place_and_a_failure_comes_last(monkeypatch: pytest.MonkeyPatch) -> None:
    gap = types.LogGap(task_ids=["t"], before={"seconds": 1})

    def logs(_: object) -> Iterator[ServiceLogsPiece]:
        yield ServiceLogsPiece(lines=[types.LogLine(task_id="t", data=b"cut", continued=True)])
        after = types.LogLine(task_id="t", data=b"unfinished", continued=True)
        yield ServiceLogsPiece(gaps=[gap], warnings=["rotated"], lines=[after])
        raise FailedPrecondition("incomplete")

    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True)
    monkeypatch.setattr(sys, "stdout", output)
    monkeypatch.setattr(sys, "stderr", output)
    source: Any = SimpleNamespace(logs=logs)
    printer = Printer(source, timestamps=False, raw=True, ids=True, whole=False)
    with pytest.raises(FailedPrecondition):
        print_logs(source, ServiceLogsRequest(), printer, follow=False, tail="all", since="")
    assert output.buffer.getvalue() == b"cut\nWarning: rotated\nunfinished\n"
