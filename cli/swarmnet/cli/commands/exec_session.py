"""A command in a task, with this terminal or these pipes as its own: `swarmnet exec`."""

from __future__ import annotations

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
from swarmnet.cli.commands.service.logs import readable
from swarmnet.cli.connection.manager import Manager
from swarmnet.core.errors import OutcomeUnknown, Unavailable

_CHUNK_BYTES: Final = 32 * 1024
_PASSED_ON: Final = (signal.SIGINT, signal.SIGTERM)
"""Signals that go to a command without a terminal the first time. The second time they end this program."""
_TO_END_S: Final = 5.0
_LEAVING: Final = (signal.SIGTERM, signal.SIGHUP)
"""Signals that end this program after it has set the terminal back to what it was before."""
_BEGUN: Final = re.compile(
    rb"(?:\r|\x1b(?:\[[0-9;:]{0,64})?|[\xc0-\xdf]|[\xe0-\xef][\x80-\xbf]?|[\xf0-\xff][\x80-\xbf]{0,2})\Z"
)
"""The end of what may be one character or one colour together with what comes next."""


def talk(manager: Manager, spec: ExecSpec) -> int:
    """The command's exit status, once it has ended."""
    if spec.tty and (size := _size()) is not None:
        spec.size.CopyFrom(size)
    shown = {"out": _shown_on(sys.stdout, raw=spec.tty), "err": _shown_on(sys.stderr, raw=spec.tty)}
    reader = _Reader()
    with _signals(terminal=spec.tty) as caught, _raw(wanted=spec.tty and spec.stdin):
        for output in manager.ExecSession(_inputs(spec, caught)):
            kind = output.WhichOneof("message")
            if kind in {"out", "err"}:
                _pass_on(output.out or output.err, shown[kind], reader, terminal=spec.tty)
            elif kind is not None:
                for each in shown.values():
                    _pass_on(b"", each, reader, terminal=spec.tty)
                if reader.gone_at is not None:
                    raise BrokenPipeError
                return _status(output)
    raise Unavailable("the manager ended the session", hint="The command may go on.")


@dataclass(slots=True)
class _Reader:
    """The reader of the output, as in a pipe of a shell."""

    gone_at: float | None = None


def _pass_on(data: bytes, show: Callable[[bytes], None], reader: _Reader, *, terminal: bool) -> None:
    """Shows output. When the reader has gone, the command is told as it would be on this host, and has time
    to end."""
    if reader.gone_at is not None:
        if time.monotonic() > reader.gone_at + _TO_END_S:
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
        raise OutcomeUnknown(f"nobody knows how the command ended: {last.error}")
    return last.exit_code


def _inputs(spec: ExecSpec, caught: int) -> Iterator[ExecInput]:
    """What is typed or piped in, and signals, until the end of `caught`.

    In a thread of gRPC's, which asks for the next only when there is room for it.
    """
    yield ExecInput(spec=spec)
    stdin = 0 if spec.stdin else -1
    while True:
        ready, _, _ = select.select([caught] if stdin < 0 else [caught, stdin], (), ())
        if caught in ready:
            if not (numbers := os.read(caught, 16)):
                return
            yield from filter(None, (_of_signal(each, terminal=spec.tty) for each in numbers))
        elif data := _read(stdin):
            yield ExecInput(data=data)
        else:
            stdin = -1
            yield ExecInput(end=True)


def _read(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, _CHUNK_BYTES)
    except OSError:  # closed, or of a terminal that is gone
        return b""


def _of_signal(number: int, *, terminal: bool) -> ExecInput | None:
    if not terminal:
        return ExecInput(signal=number) if number in {*_PASSED_ON, signal.SIGPIPE} else None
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
    """A descriptor that tells the numbers of signals, and ends after the block."""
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
        handlers = {**dict.fromkeys(_LEAVING, leave), signal.SIGWINCH: lambda *_: None}
    else:
        handlers = {**dict.fromkeys(_PASSED_ON, note), signal.SIGPIPE: lambda *_: None}
    before = {number: signal.signal(number, each) for number, each in handlers.items()}
    former = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    try:
        yield reading
    finally:
        signal.set_wakeup_fd(former)
        for number, each in before.items():
            signal.signal(number, each)
        os.close(writing)


@contextmanager
def _raw(*, wanted: bool) -> Iterator[None]:
    """Sends each key to the command at once, Ctrl-C too."""
    if not wanted:
        yield
        return
    before = termios.tcgetattr(0)
    tty.setraw(0, termios.TCSANOW)  # and keep what was typed before
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, before)


def _shown_on(stream: TextIO, *, raw: bool) -> Callable[[bytes], None]:
    """A function that writes output. Only a command that has a terminal itself controls this one. A character
    that is begun waits for its rest, or for the end, which is empty data."""
    if raw or not stream.isatty():
        return lambda data: _write(stream, data)
    held = b""

    def show(data: bytes) -> None:
        nonlocal held
        whole, held = held + data, b""
        if data and (begun := _BEGUN.search(whole)):
            whole, held = whole[: begun.start()], begun[0]
        _write(stream, b"\n".join(map(readable, whole.split(b"\n"))))

    return show


def _write(stream: TextIO, data: bytes) -> None:
    if data:
        stream.buffer.write(data)
        stream.flush()
