"""`swarmnet service logs`: what the tasks of a service write, each line with its task and node."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Mapping
from typing import Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import parse_time
from swarmnet.cli.output.follow import RETRY_DELAYS_S
from swarmnet.cli.output.output import F, say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import parse_count
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.text.plain import plain

_LONGEST_BYTES: Final = 1 << 20
"""A line without end is shown in pieces, each a line."""
_CONTROL: Final = re.compile("\x1b\\[[0-9;:]*m|[\x00-\x08\x0a-\x1f\x7f-\x9f]")


def log_options(command: F) -> F:
    """`-f/--follow`, `-n/--tail`, `--since`, `-t/--timestamps`: the options of every command for logs."""
    for option in (
        click.option("-t", "--timestamps", is_flag=True, help="Show when each line was written."),
        click.option(
            "--since",
            default="",
            metavar="TIME",
            help="Show only lines since 2026-11-25T17:00:00Z, or 10m ago as 10m.",
        ),
        click.option(
            "-n",
            "--tail",
            default="all",
            metavar="N",
            help="Show so many last lines of each task.  [default: all]",
        ),
        click.option("-f", "--follow", is_flag=True, help="Go on with new lines."),
    ):
        command = option(command)
    return command


@click.command(cls=Verb)
@click.argument("name", metavar="SERVICE|TASK", shell_complete=names.services)
@log_options
@click.option("--raw", is_flag=True, help="Print the lines without the name of their task.")
@click.option("--no-task-ids", is_flag=True, help="Leave out the ids of the tasks.")
@click.option("--no-trunc", is_flag=True, help="Do not shorten ids.")
@click.pass_obj
def logs(session: Session, /, *, name: str, follow: bool, tail: str, since: str, timestamps: bool, raw: bool,
         no_task_ids: bool, no_trunc: bool) -> None:  # fmt: skip
    """Show what the tasks of a service wrote, also those that ended.

    \b
    Example:
      swarmnet service logs -f --tail 20 web
    """
    request = control_pb2.ServiceLogsRequest(ref=name)
    printer = Printer(session, timestamps=timestamps, raw=raw, ids=not no_task_ids, whole=no_trunc)
    print_logs(session, request, printer, follow=follow, tail=tail, since=since)


def print_logs(
    session: Session,
    request: control_pb2.ServiceLogsRequest,
    printer: Printer,
    *,
    follow: bool,
    tail: str,
    since: str,
) -> None:
    """Prints logs. With `follow`, the next manager goes on if one is lost meanwhile."""
    request.follow = follow
    if tail != "all":
        request.tail = parse_count(tail, "--tail")
    if since:
        request.since.CopyFrom(parse_time(since, time.time()))
    delays = iter(RETRY_DELAYS_S if follow else ())
    while (failure := _show(session, request, printer)) is not None:
        if (delay_s := next(delays, None)) is None:
            raise failure
        time.sleep(delay_s)
        session.manager.leave()
    printer.rest()


def _show(session: Session, request: control_pb2.ServiceLogsRequest, printer: Printer) -> Exception | None:
    """Prints until the end, or until the manager is lost: the request then asks for what comes after it."""
    try:
        for piece in session.manager.ServiceLogs(request):
            for warning in piece.warnings:
                say(f"Warning: {warning}", err=True)
            for line in piece.lines:
                printer.print(line)
                request.since.FromNanoseconds(line.at.ToNanoseconds() + 1)
                request.ClearField("tail")
            sys.stdout.flush()
    except (Unavailable, OutcomeUnknown) as error:
        return error
    return None


class Printer:
    """Knows the names of tasks and nodes; asks for them when it meets a new one."""

    def __init__(self, session: Session, *, timestamps: bool, raw: bool, ids: bool, whole: bool) -> None:
        self._session = session
        self._timestamps, self._raw, self._ids, self._whole = timestamps, raw, ids, whole
        self._labels: Mapping[str, str] = {}
        self._begun: dict[tuple[str, bool], bytearray] = {}

    def print(self, line: types.LogLine) -> None:
        """Prints to stdout or stderr, as the task did. The parts of a line are put together."""
        begun = self._begun.setdefault((line.task_id, line.error), bytearray())
        begun += line.data
        if not line.continued or len(begun) >= _LONGEST_BYTES:
            del self._begun[line.task_id, line.error]
            self._show(line, bytes(begun))

    def rest(self) -> None:
        """Shows the lines that have no end."""
        for (task_id, error), begun in self._begun.items():
            self._show(types.LogLine(task_id=task_id, error=error), bytes(begun))

    def _show(self, line: types.LogLine, data: bytes) -> None:
        """Shows a line. A file or a program gets what the task wrote, byte for byte."""
        head = f"{line.at.ToJsonString()} " if self._timestamps else ""
        if not self._raw:
            head += self._head(line.task_id)
            if (sys.stderr if line.error else sys.stdout).isatty():
                data = readable(data)
        click.echo(head.encode() + data, err=line.error)

    def _head(self, task_id: str) -> str:
        return f"{plain(self._label(task_id))}    | "

    def _label(self, task_id: str) -> str:
        if task_id not in self._labels:
            self._labels = {**self._labels, **self._read_labels()}
        return self._labels.get(task_id, task_id)

    def _read_labels(self) -> Mapping[str, str]:
        """`web.1.1x9b2k4n0a7c@w1`, as docker writes it."""
        nodes = self._session.manager.ListNodes(control_pb2.ListNodesRequest()).nodes
        tasks = self._session.manager.ListTasks(control_pb2.ListTasksRequest()).tasks
        hostnames = {view.node.meta.id: view.node.hostname for view in nodes}
        return {task.meta.id: self._named(task, hostnames) for task in tasks}

    def _named(self, task: types.Task, hostnames: Mapping[str, str]) -> str:
        id_ = task.meta.id if self._whole else task.meta.id[:12]
        name = task_name(task.spec.name, task.slot, task.node_id)
        return f"{name}.{id_}@{hostnames.get(task.node_id, '')}" if self._ids else name


def readable(data: bytes) -> bytes:
    """The line for a terminal, which a task's output is not to control: it may have colours, in its own
    line."""
    text = data.decode(errors="replace").removesuffix("\r")
    shown = _CONTROL.sub(lambda found: found[0] if found[0].endswith("m") else _caret(found[0]), text)
    return (shown + "\x1b[0m" * ("\x1b" in shown)).encode()


def _caret(control: str) -> str:
    """^M for a carriage return."""
    code = ord(control)
    return f"^{chr(code ^ 0x40)}" if code < 0x80 else f"\\x{code:x}"
