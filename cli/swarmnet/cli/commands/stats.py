"""`swarmnet stats`: live resource usage of tasks."""

import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import click

from swarmnet.api.v1 import control_pb2, usage_pb2
from swarmnet.cli.commands.progress import Screen
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor.findings import EXIT_DEGRADED
from swarmnet.cli.output.printing import Listing, Row, echo, table_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.cli.parsing.values import size_text
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.text.timestamps import seconds

USAGES: Final = Listing(
    {
        "ID": "TASK ID",
        "Name": "NAME",
        "Node": "NODE",
        "CPUPerc": "CPU %",
        "MemUsage": "MEM USAGE / LIMIT",
        "MemPerc": "MEM %",
        "NetIO": "NET I/O",
        "PIDs": "PIDS",
    },
    shown=("ID", "Name", "Node", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "PIDs"),
)
PERIOD_S: Final = 1.0
"""Sampling interval for the CPU percentage."""
_UNKNOWN: Final = "--"
_OPTIONAL_COLUMNS: Final = ("ID", "MemPerc", "Node")
"""Columns to drop, in order, if the terminal is too narrow."""
_SHORTEST_NAME: Final = 8


@click.command(cls=DockerCommand)
@click.argument("tasks", nargs=-1, metavar="[TASK|SERVICE...]", shell_complete=names.services)
@click.option("--no-stream", is_flag=True, help="Print one sample and exit.")
@click.option("--no-trunc", is_flag=True, help="Do not truncate output.")
@table_format_option
@click.pass_obj
def stats(session: Session, tasks: Sequence[str], *, no_stream: bool, no_trunc: bool, format_: str) -> None:
    """Display a live stream of the resource usage of tasks.

    100% is one CPU. Memory excludes the inactive page cache. With --no-stream, the exit status is 2 if a node
    does not respond.

    \b
    Example:
      swarmnet stats --no-stream web
    """
    request = control_pb2.GetTaskUsageRequest(refs=tasks)
    screen, before = Screen(sys.stdout), _sample(session, request)
    while True:
        time.sleep(PERIOD_S)
        now = _sample(session, request)
        rows = [_row(each, before.get(each.task_id), no_trunc=no_trunc) for each in now.values()]
        if no_stream:
            break
        screen.show(Table(rows, format_))
        before = now
    USAGES.print(rows, format_=format_)
    errors = {each.name: each.error for each in now.values() if each.error}
    for name, error in errors.items():
        echo(f"No statistics for {name}: {error}", err=True)
    if errors:
        raise SystemExit(EXIT_DEGRADED)


@dataclass(frozen=True, slots=True)
class Table:
    rows: Sequence[Row]
    format_: str

    def lines(self, *, bars: bool) -> list[str]:
        if self.format_ or not bars:
            return "\n".join(USAGES.lines(self.rows, self.format_, quiet=False)).split("\n")
        import shutil

        width = shutil.get_terminal_size().columns
        for count in range(len(_OPTIONAL_COLUMNS) + 1):
            shown = [each for each in USAGES.shown if each not in _OPTIONAL_COLUMNS[:count]]
            listing = USAGES._replace(shown=shown)
            lines = listing.lines(self.rows, "", quiet=False)
            excess = max(map(len, lines)) - width + 1
            if excess <= 0:
                return lines
        longest = max((len(row["Name"]) for row in self.rows), default=0)
        rows = _truncate_names(self.rows, max(longest - excess, _SHORTEST_NAME))
        return listing.lines(rows, "", quiet=False)


def _truncate_names(rows: Sequence[Row], length: int) -> list[Row]:
    """Truncate task names to `length`. Names of global tasks are long because they contain a node ID."""
    names = [row["Name"] for row in rows]
    short = [name if len(name) <= length else f"{name[: length - 1]}…" for name in names]
    return [{**row, "Name": name} for row, name in zip(rows, short, strict=True)]


def _sample(session: Session, request: control_pb2.GetTaskUsageRequest) -> Mapping[str, usage_pb2.TaskUsage]:
    found = session.manager.GetTaskUsage(request)
    return {each.task_id: each for each in found.tasks}


def _row(now: usage_pb2.TaskUsage, before: usage_pb2.TaskUsage | None, *, no_trunc: bool) -> Row:
    row = dict.fromkeys(USAGES.headings, _UNKNOWN) | {
        "ID": now.task_id if no_trunc else now.task_id[:SHORT_ID_LENGTH],
        "Name": now.name,
        "Node": now.hostname,
    }
    if now.error:
        return row
    row["MemUsage"] = f"{size_text(now.memory_bytes)} / {size_text(now.memory_limit_bytes)}"
    if now.memory_limit_bytes:
        row["MemPerc"] = f"{now.memory_bytes / now.memory_limit_bytes:.2%}"
    row["NetIO"] = f"{size_text(now.received_bytes, 1000)} / {size_text(now.sent_bytes, 1000)}"
    row["PIDs"] = str(now.threads)
    if before is not None and (passed_s := seconds(now.read_at) - seconds(before.read_at)) > 0:
        row["CPUPerc"] = f"{max(seconds(now.cpu) - seconds(before.cpu), 0) / passed_s:.2%}"
    return row
