"""`swarmnet service logs`: the output of a service's tasks, prefixed with task and node."""

import re
import sys
import time
from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.progress import RETRY_DELAYS_S
from swarmnet.cli.commands.task_source import SwarmTasks, TaskSource
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import parse_time
from swarmnet.cli.output.printing import F, echo
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import parse_count
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import OutcomeUnknown, SwarmnetError, Unavailable
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.text.plain import plain

_MAX_LINE_BYTES: Final = 1 << 20
"""Lines longer than this are split."""
_CONTROL: Final = re.compile("\x1b\\[[0-9;:]*m|[\x00-\x08\x0a-\x1f\x7f-\x9f]")


def log_options(command: F) -> F:
    """Add the options shared by all log commands: --follow, --tail, --since and --timestamps."""
    for option in (
        click.option("-t", "--timestamps", is_flag=True, help="Show timestamps."),
        click.option(
            "--since",
            default="",
            metavar="TIME",
            help="Show logs since a timestamp (2026-11-25T17:00:00Z) or a relative time (10m).",
        ),
        click.option(
            "-n",
            "--tail",
            default="all",
            metavar="N",
            help="Number of lines to show from the end of each task's log.  [default: all]",
        ),
        click.option("-f", "--follow", is_flag=True, help="Follow log output."),
    ):
        command = option(command)
    return command


@click.command(cls=DockerCommand)
@click.argument("name", metavar="SERVICE|TASK", shell_complete=names.services)
@log_options
@click.option("--raw", is_flag=True, help="Print the raw output, without task names.")
@click.option("--no-task-ids", is_flag=True, help="Do not include task IDs.")
@click.option("--no-trunc", is_flag=True, help="Do not truncate output.")
@click.pass_obj
def logs(session: Session, /, *, name: str, follow: bool, tail: str, since: str, timestamps: bool, raw: bool,
         no_task_ids: bool, no_trunc: bool) -> None:  # fmt: skip
    """Fetch the logs of a service or task, including stopped tasks.

    Warns of output that was rotated away. Without --follow, fails after printing the rest if a node does not
    answer.

    \b
    Example:
      swarmnet service logs -f --tail 20 web
    """
    request = control_pb2.ServiceLogsRequest(ref=name)
    source = SwarmTasks(session)
    printer = Printer(source, timestamps=timestamps, raw=raw, ids=not no_task_ids, whole=no_trunc)
    print_logs(source, request, printer, follow=follow, tail=tail, since=since)


def print_logs(
    source: TaskSource,
    request: control_pb2.ServiceLogsRequest,
    printer: Printer,
    *,
    follow: bool,
    tail: str,
    since: str,
) -> None:
    """Print logs. With `follow`, resume if the connection is lost."""
    request.follow = follow
    if tail != "all":
        request.tail = parse_count(tail, "--tail")
    if since:
        request.since.CopyFrom(parse_time(since, time.time()))
    delays = iter(RETRY_DELAYS_S if follow else ())
    try:
        while (failure := _show(source, request, printer)) is not None:
            if (delay_s := next(delays, None)) is None:
                raise failure
            time.sleep(delay_s)
            source.reconnect()
    except SwarmnetError:
        printer.flush_partial()
        raise
    printer.flush_partial()


def _show(source: TaskSource, request: control_pb2.ServiceLogsRequest, printer: Printer) -> Exception | None:
    """Print task logs, advancing `request` for a retry. Return the error if the connection is lost."""
    try:
        for piece in source.logs(request):
            printer.flush_partial(
                {id_ for gap in piece.gaps if gap.HasField("before") for id_ in gap.task_ids}
            )
            for warning in piece.warnings:
                echo(f"Warning: {warning}", err=True)
            printer.print(*piece.lines)
            request.positions.update(piece.positions)
            if piece.lines and not request.positions:  # from a daemon of 0.8.0
                request.since.FromNanoseconds(piece.lines[-1].at.ToNanoseconds() + 1)
            if piece.lines or piece.positions:
                request.ClearField("tail")
    except (Unavailable, OutcomeUnknown) as error:
        return error
    return None


class Printer:
    """Prints log lines with task and node names, which it fetches whenever it sees an unknown task."""

    def __init__(self, source: TaskSource, *, timestamps: bool, raw: bool, ids: bool, whole: bool) -> None:
        self._source = source
        self._timestamps, self._raw, self._ids, self._whole = timestamps, raw, ids, whole
        self._labels: Mapping[str, str] = {}
        self._partial: dict[tuple[str, bool], bytearray] = {}

    def print(self, *lines: types.LogLine) -> None:
        """Print each line to the stream that the task wrote it to, once all of its fragments have arrived."""
        # Fetching names can fail. It comes first, so that a retry neither repeats nor loses a line.
        tasks = dict.fromkeys(line.task_id for line in lines)
        heads = {each: b"" if self._raw else self._head(each).encode() for each in tasks}
        for error, run in groupby(lines, lambda line: line.error):
            # Control characters are escaped only on a terminal.
            escape = not self._raw and (sys.stderr if error else sys.stdout).isatty()
            output: list[bytes] = []
            for line, data in self._join_fragments(run):
                if self._timestamps:
                    output.append(f"{line.at.ToJsonString()} ".encode())
                output += heads[line.task_id], sanitize_line(data) if escape else data, b"\n"
            click.echo(b"".join(output), err=error, nl=False)

    def flush_partial(self, task_ids: Container[str] | None = None) -> None:
        """Print the buffered lines that lack a final newline, by default those of all tasks."""
        chosen = (each for each in self._partial if task_ids is None or each[0] in task_ids)
        self.print(*(types.LogLine(task_id=task_id, error=error) for task_id, error in chosen))

    def _join_fragments(self, lines: Iterable[types.LogLine]) -> Iterator[tuple[types.LogLine, bytes]]:
        """Yield the last fragment and the whole data of each complete line, and buffer the rest."""
        for line in lines:
            if not (self._partial or line.continued):
                yield line, line.data
                continue
            buffered = self._partial.setdefault((line.task_id, line.error), bytearray())
            buffered += line.data
            if not line.continued or len(buffered) >= _MAX_LINE_BYTES:
                yield line, bytes(self._partial.pop((line.task_id, line.error)))

    def _head(self, task_id: str) -> str:
        return f"{plain(self._label(task_id))}    | "

    def _label(self, task_id: str) -> str:
        if task_id not in self._labels:
            self._labels = {**self._labels, **self._read_labels()}
        return self._labels.get(task_id, task_id)

    def _read_labels(self) -> Mapping[str, str]:
        """Return docker's prefix for each task by ID, such as `web.1.1x9b2k4n0a7c@w1`."""
        hostnames, tasks = self._source.hostnames(), self._source.tasks().tasks
        return {task.meta.id: self._named(task, hostnames) for task in tasks}

    def _named(self, task: types.Task, hostnames: Mapping[str, str]) -> str:
        id_ = task.meta.id if self._whole else task.meta.id[:12]
        name = task_name(task.spec.name, task.slot, task.node_id)
        return f"{name}.{id_}@{hostnames.get(task.node_id, '')}" if self._ids else name


def sanitize_line(data: bytes) -> bytes:
    """Make a line of task output safe for a terminal.

    Control characters are escaped. Colours are kept, and reset at the end of the line.
    """
    text = data.decode(errors="replace").removesuffix("\r")
    shown = _CONTROL.sub(lambda found: found[0] if found[0].endswith("m") else _caret(found[0]), text)
    return (shown + "\x1b[0m" * ("\x1b" in shown)).encode()


def _caret(control: str) -> str:
    """Return a control character in caret notation, such as ^M for a carriage return."""
    code = ord(control)
    return f"^{chr(code ^ 0x40)}" if code < 0x80 else f"\\x{code:x}"
