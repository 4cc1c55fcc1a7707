"""The streaming session of `swarmnet exec`: relays input, output and signals to a command in a task."""

import os
import re
import select
import signal
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Final, TextIO

from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, TerminalSize
from swarmnet.cli.commands.service.logs import sanitize_line
from swarmnet.cli.commands.task_source import TaskSource
from swarmnet.core.errors import OutcomeUnknown, Unavailable

_CHUNK_BYTES: Final = 32 * 1024
_FORWARDED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
"""Signals forwarded to a command without a TTY. A second occurrence ends this process instead."""
_EXIT_TIMEOUT_S: Final = 5.0
_EXIT_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)
"""Signals that end this process after it has restored the terminal settings."""
_INCOMPLETE: Final = re.compile(
    rb"(?:\r|\x1b(?:\[[0-9;:]{0,64})?|[\xc0-\xdf]|[\xe0-\xef][\x80-\xbf]?|[\xf0-\xff][\x80-\xbf]{0,2})\Z"
)
"""Matches an incomplete UTF-8 character, colour sequence or CR LF at the end of a chunk."""


def run_session(source: TaskSource, spec: ExecSpec) -> int:
    """Run the command in its task, relay its input and output, and return its exit status."""
    if spec.tty and (size := _size()) is not None:
        spec.size.CopyFrom(size)
    writers = {
        "out": _output_writer(sys.stdout, raw=spec.tty),
        "err": _output_writer(sys.stderr, raw=spec.tty),
    }
    reader = _Reader()
    with _signals(terminal=spec.tty) as caught, _raw(wanted=spec.tty and spec.stdin):
        for output in source.execute(_inputs(spec, caught)):
            kind = output.WhichOneof("message")
            if kind in {"out", "err"}:
                _write_output(output.out or output.err, writers[kind], reader, terminal=spec.tty)
            elif kind is not None:
                for each in writers.values():
                    _write_output(b"", each, reader, terminal=spec.tty)
                if reader.gone_at is not None:
                    raise BrokenPipeError
                return _status(output)
    raise Unavailable("the manager ended the session", hint="The command may still be running.")


@dataclass(slots=True)
class _Reader:
    """State of the process that reads our output. `gone_at` is the time when it closed the pipe."""

    gone_at: float | None = None


def _write_output(data: bytes, show: Callable[[bytes], None], reader: _Reader, *, terminal: bool) -> None:
    """Write output. If the pipe is closed, send SIGPIPE to the remote command and give it time to exit."""
    if reader.gone_at is not None:
        if time.monotonic() > reader.gone_at + _EXIT_TIMEOUT_S:
            raise BrokenPipeError
        return
    try:
        show(data)
    except BrokenPipeError:
        if terminal:
            raise
        reader.gone_at = time.monotonic()
        signal.raise_signal(signal.SIGPIPE)


def _status(last: ExecOutput) -> int:
    if last.HasField("error"):
        raise OutcomeUnknown(f"the command's exit status is unknown: {last.error}")
    return last.exit_code


def _inputs(spec: ExecSpec, caught: int) -> Iterator[ExecInput]:
    """Yield the spec, then standard input and signals, until the `caught` pipe is closed.

    Runs in a gRPC thread, which takes the next message only when flow control allows.
    """
    yield ExecInput(spec=spec)
    stdin = 0 if spec.stdin else -1
    while True:
        ready, _, _ = select.select([caught] if stdin < 0 else [caught, stdin], (), ())
        if caught in ready:
            if not (numbers := os.read(caught, 16)):
                return
            yield from filter(None, (_signal_input(each, terminal=spec.tty) for each in numbers))
        elif data := _read(stdin):
            yield ExecInput(data=data)
        else:
            stdin = -1
            yield ExecInput(end=True)


def _read(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, _CHUNK_BYTES)
    except OSError:  # closed, or the terminal hung up
        return b""


def _signal_input(number: int, *, terminal: bool) -> ExecInput | None:
    if not terminal:
        return ExecInput(signal=number) if number in {*_FORWARDED_SIGNALS, signal.SIGPIPE} else None
    size = _size() if number == signal.SIGWINCH else None
    return ExecInput(size=size) if size is not None else None


def _size() -> TerminalSize | None:
    for descriptor in range(3):
        with suppress(OSError):
            columns, rows = os.get_terminal_size(descriptor)
            return TerminalSize(rows=rows, columns=columns)
    return None


@contextmanager
def _signals(*, terminal: bool) -> Iterator[int]:
    """Catch signals, and yield a pipe from which their numbers can be read until the block ends."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    seen: set[int] = set()

    def note(number: int, _: FrameType | None) -> None:
        if number in seen:
            raise KeyboardInterrupt
        seen.add(number)

    def leave(number: int, _: FrameType | None) -> None:
        sys.exit(128 + number)

    handlers: dict[signal.Signals, Callable[[int, FrameType | None], None]]
    if terminal:
        handlers = {**dict.fromkeys(_EXIT_SIGNALS, leave), signal.SIGWINCH: lambda *_: None}
    else:
        handlers = {**dict.fromkeys(_FORWARDED_SIGNALS, note), signal.SIGPIPE: lambda *_: None}
    before = {number: signal.signal(number, each) for number, each in handlers.items()}
    previous_fd = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    try:
        yield reading
    finally:
        signal.set_wakeup_fd(previous_fd)
        for number, each in before.items():
            signal.signal(number, each)
        os.close(writing)


@contextmanager
def _raw(*, wanted: bool) -> Iterator[None]:
    """If `wanted`, put the terminal in raw mode, so that every key, including Ctrl-C, reaches the command."""
    if not wanted:
        yield
        return
    before = termios.tcgetattr(0)
    tty.setraw(0, termios.TCSANOW)  # TCSANOW keeps type-ahead
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, before)


def _output_writer(stream: TextIO, *, raw: bool) -> Callable[[bytes], None]:
    """Return a function that writes command output to `stream`.

    On a terminal, control characters are escaped unless the command has a TTY (`raw`). An incomplete
    character is buffered until the next call. Empty data flushes the buffer.
    """
    if raw or not stream.isatty():
        return lambda data: _write(stream, data)
    held = b""

    def show(data: bytes) -> None:
        nonlocal held
        whole, held = held + data, b""
        if data and (incomplete := _INCOMPLETE.search(whole)):
            whole, held = whole[: incomplete.start()], incomplete[0]
        _write(stream, b"\n".join(map(sanitize_line, whole.split(b"\n"))))

    return show


def _write(stream: TextIO, data: bytes) -> None:
    if data:
        stream.buffer.write(data)
        stream.flush()
