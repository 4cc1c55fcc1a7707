"""Tests of the output of `swarmnet exec` on terminals and pipes."""

import io
import os
import signal
from collections.abc import Iterator

import pytest
from tests.unit.cli.commands.test_service_logs import Terminal
from tests.unit.fake_swarm import END, Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput
from swarmnet.cli.commands.exec_session import _output_writer


@pytest.mark.parametrize(
    ("pieces", "shown"),
    [
        ((b"caf\xc3", b"\xa9 ", b"\xf0\x9f\x90", b"\xb3"), "café 🐳"),
        ((b"a\r", b"\nb"), "a\nb"),
        ((b"\x1b[3", b"1mred"), "\x1b[31mred\x1b[0m"),
        ((b"\x1b", b"]0;title\x07"), "^[]0;title^G"),
        ((b"name: ", b"\xc3"), "name: \ufffd"),
    ],
)
def test_terminal_output_has_complete_characters_and_no_control_sequences(
    pieces: tuple[bytes, ...], shown: str
) -> None:
    written = io.BytesIO()
    show = _output_writer(Terminal(written, encoding="utf-8"), raw=False)
    for piece in (*pieces, b""):
        show(piece)
    assert written.getvalue().decode() == shown


def test_closed_pipe_sends_sigpipe_to_the_command(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    received = []

    def talk(requests: Iterator[ExecInput], context: object) -> Iterator[ExecOutput]:
        next(requests)
        yield ExecOutput(out=b"y\n")
        received.append(next(requests))
        yield ExecOutput(exit_code=128 + signal.SIGPIPE)

    host.manager().dialogue = talk
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as gone, monkeypatch.context() as patched:
        patched.setattr("sys.stdout", gone)
        patched.setattr("swarmnet.cli.main._silence_stdout", lambda: None)
        assert host.swarmnet("exec", "web.1", "yes").status == 1
        os.dup2(os.open(os.devnull, os.O_WRONLY), writing)  # absorb Python's final flush
    assert received == [ExecInput(signal=signal.SIGPIPE)]


def test_logs_of_several_services_have_aligned_prefixes(host: Host) -> None:
    fake = host.manager()
    tasks = [types.Task(meta=types.Meta(id=id_), slot=1) for id_ in ("t1", "t2", "t3")]
    for task, name in zip(tasks, ("web", "database", "another-service"), strict=True):
        task.spec.name = name
    fake.answers["ListTasks"] = [control.ListTasksResponse(tasks=tasks)]
    fake.answers["ListNodes"] = [control.ListNodesResponse()]
    lines = [types.LogLine(task_id=id_, data=id_.encode()) for id_ in ("t1", "t2")]
    fake.events.put(control.ServiceLogsPiece(lines=lines))
    fake.events.put(END)
    assert host.swarmnet("logs", "web", "database").out == "web.1      | t1\ndatabase.1 | t2\n"
    assert list(fake.requests["ServiceLogs"][0].refs) == ["web", "database"]
