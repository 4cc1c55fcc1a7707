"""Tests that untrusted text cannot send control sequences to a terminal, and reaches pipes unchanged."""

import ast
import io
import json
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
from google.protobuf.message import Message
from tests.unit import sample_swarm
from tests.unit.cli.test_golden import COMMANDS, OBJECTS, forms, host  # noqa: F401
from tests.unit.fake_swarm import END, Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.commands.progress import Screen
from swarmnet.cli.output import printing
from swarmnet.core.errors import NotFound, SwarmnetError
from swarmnet.core.text.plain import plain

HOSTILE: Final = "\x1b]0;title\x07\x1b[2J\r\x9b1A\u202eend"
CONTROL: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]")
OWN_COLOURS: Final = re.compile("\x1b\\[(0|3[0-9])m")
PARSED: Final = frozenset({"subnets", "address", "id", "node_id", "task_id", "service_id", "networks"})
"""Fields left unmodified, because commands parse them or use them as keys."""


def hostile(message: Any) -> Any:
    """Append HOSTILE to every string in the message, and return the message."""
    for field, value in message.ListFields():
        if field.name in PARSED and field.type == field.TYPE_STRING:
            continue
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            for key in list(value):
                if isinstance(value[key], str):
                    value[key] += HOSTILE
        elif isinstance(value, str):
            setattr(message, field.name, value + HOSTILE)
        elif isinstance(value, Message):
            hostile(value)
        elif field.type == field.TYPE_STRING:
            value[:] = [each + HOSTILE for each in value]
        elif field.type == field.TYPE_MESSAGE:
            for entry in value:
                hostile(entry)
    return message


def _hostile_response(scripted: Message | Callable[[Any], Message], request: Any) -> Message:
    try:
        answer = scripted(request) if callable(scripted) else scripted
    except SwarmnetError as refusal:
        raise NotFound(refusal.message + HOSTILE, hint=refusal.hint) from None
    copy = type(answer)()
    copy.CopyFrom(answer)
    return hostile(copy)  # type: ignore[no-any-return]


@pytest.mark.parametrize("terminal", [True, False])
@pytest.mark.parametrize("path", COMMANDS)
def test_no_command_prints_control_characters_from_untrusted_text(
    host: Host,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    terminal: bool,
) -> None:
    (fake,) = host.fakes
    # the stack is found by a label, whose value is modified too
    monkeypatch.setitem(OBJECTS, "stack", f"shop{HOSTILE}")
    host.swarmnet("context", "create", "--host", "192.0.2.1", "--description", f"three{HOSTILE}", "prod")
    fake.answers = {
        rpc: [partial(_hostile_response, each) for each in scripted] for rpc, scripted in fake.answers.items()
    }
    monkeypatch.setattr("sys.stdout.isatty", lambda: terminal)
    printed = ""
    for form in forms(path, COMMANDS[path]):
        for event in (*map(hostile, sample_swarm.events()), END) if path == "events" else ():
            fake.events.put(event)
        result = host.swarmnet(*path.split(), *form)
        assert "bug in swarmnet" not in result.err
        if "--quiet" in form and not terminal:
            continue  # piped names are printed verbatim
        assert not CONTROL.search(OWN_COLOURS.sub("", result.out + result.err)), form
        printed += result.out + result.err
    assert r"\x1b]0;title\x07" in printed or r"\u001b]0;title\u0007" in printed


def test_piped_format_output_is_unchanged(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    (fake,) = host.fakes
    (task, *_) = sample_swarm.TASKS
    modified = type(task)()
    modified.CopyFrom(task)
    modified.message = HOSTILE
    fake.answers["ListTasks"] = [control.ListTasksResponse(tasks=[modified])]
    ps = ("service", "ps", "web", "--no-trunc", "--format")
    assert json.loads(host.swarmnet(*ps, "json").out)["Error"] == f'"{HOSTILE}"'
    assert host.swarmnet(*ps, "{{.Error}}").out == f'"{HOSTILE}"\n'
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert json.loads(host.swarmnet(*ps, "json").out)["Error"] == f'"{HOSTILE}"'
    typed = host.swarmnet(*ps, "\x1b[1m{{.Error}}\x1b[0m").out
    assert typed == f'\x1b[1m"{plain(HOSTILE)}"\x1b[0m\n'  # colours from the user's own template are kept


def test_progress_lines_escape_control_characters() -> None:
    class Progress:
        def lines(self, *, bars: bool) -> list[str]:
            return [f"1/1: failed: {HOSTILE}\n2/2: running"]

    out = io.StringIO()
    Screen(out).show(Progress())
    assert out.getvalue() == f"1/1: failed: {plain(HOSTILE)}\\n2/2: running\n"


def test_only_known_modules_print_directly() -> None:
    """`echo` and `Listing` escape text. Modules that bypass them must do so themselves."""
    aware = {"printing", "formatting", "completion", "findings", "logs", "disk_trial"}
    folder = Path(printing.__file__).parents[1]
    modules = set()
    for file in folder.rglob("*.py"):
        if file.relative_to(folder).parts[0] in {"dashboard", "docker_api", "lab"}:
            continue
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in {
                "click.echo", "click.secho", "print", "sys.stdout.write", "sys.stderr.write"
            }:  # fmt: skip
                modules.add(file.stem)
    assert modules == aware
