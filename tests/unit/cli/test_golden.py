"""Golden tests of every command that takes --format, in each output form: tests/golden/COMMAND.txt.

The commands are discovered automatically. `make golden` rewrites all files; review the diff before
committing.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import click
import pytest
from tests.unit import sample_swarm
from tests.unit.fake_swarm import END, FakeSwarm, Host, make_host

from swarmnet.cli.doctor.findings import Finding
from swarmnet.cli.main import cli

GOLDEN: Final = Path(__file__).parents[2] / "golden"
OBJECTS: Final[dict[str, str]] = {
    "node": "w1",
    "network": "my-multi-host-network",
    "encryption": "my-multi-host-network",
    "service": "web",
    "policy": "my-multi-host-network",
    "stack": "shop",
    "config": "site.conf",
    "secret": "db-password",
    "context": "prod",
    "connectivity": "backend",
    "stats": "web",
    "volume": "data",
    "inspect": "web",
}
"""An object of each kind, for commands that need one."""
SPAN: Final = ("--since", "24h", "--until", "0s")


def printing_commands(group: click.Group = cli, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield the path and command of every command that takes --format."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from printing_commands(command, f"{path}{name} ")
        elif "format_" in {each.name for each in command.params}:
            yield f"{path}{name}", command


COMMANDS: Final = dict(printing_commands())


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    """Yield a host with a fixed clock and a fixed socket path, so that output is reproducible."""
    monkeypatch.setattr(
        "swarmnet.cli.output.durations.time", SimpleNamespace(time=lambda: sample_swarm.NOW_S)
    )
    monkeypatch.setattr("swarmnet.cli.commands.stats.PERIOD_S", 0)
    monkeypatch.setattr("importlib.metadata.version", lambda _: "1.2.3")
    this_host = [Finding("clock", "not synchronized", "warning", "Run a time service.")]
    monkeypatch.setattr("swarmnet.cli.doctor.host_checks.host_findings", lambda *_: this_host)
    for host in make_host(tmp_path, capsys, monkeypatch):
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("SWARMNET_RUN_DIR", "/proc/self/cwd")
        host.manager().answers.update(sample_swarm.answers())
        yield host


def forms(path: str, command: click.Command) -> Iterator[tuple[str, ...]]:
    """Yield the argument lists that exercise the command's output options."""
    options = {option for each in command.params for option in each.opts}
    operands = [each for each in command.params if isinstance(each, click.Argument)]
    if path == "image ls":  # its argument is only a filter
        operands = []
    known = (OBJECTS[path.split(maxsplit=1)[0]],) if operands else SPAN if path == "events" else ()
    known = ("--no-stream", *known) if "--no-stream" in options else known
    yield known
    for flag in ("--quiet", "--no-trunc", "--pretty", "--per-node"):
        if flag in options:
            yield (flag, *known)
    yield ("--format", "json", *known)
    yield ("--format", "{{.Nonsense}}", *known)
    if "--filter" in options:
        yield ("--filter", "nonsense=1", *known)
        yield ("--filter", "name=nothing", *known)
    if path.endswith(" inspect"):
        yield ("nonsense",)


@pytest.mark.parametrize("path", COMMANDS)
def test_output_matches_the_golden_file(host: Host, path: str) -> None:
    (fake,) = host.fakes
    host.swarmnet("context", "create", "--host", "192.0.2.1", "--description", "three managers", "prod")
    transcript = "\n".join(_transcript(host, fake, path, form) for form in forms(path, COMMANDS[path]))
    file = GOLDEN / f"{path.replace(' ', '-')}.txt"
    if os.environ.get("GOLDEN") == "write":
        file.write_text(transcript)
    assert transcript == file.read_text(), "if the change is intended, run `make golden`"


@pytest.mark.parametrize("path", COMMANDS)
def test_filter_help_lists_the_valid_keys(path: str) -> None:
    helps = [
        option.help
        for option in COMMANDS[path].params
        if isinstance(option, click.Option) and option.name == "filters"
    ]
    transcript = (GOLDEN / f"{path.replace(' ', '-')}.txt").read_text()
    keys = re.findall(r"where KEY is one of: (.*)\.$", transcript, re.MULTILINE)
    assert helps == [f"Filter output. Keys: {each}." for each in keys]


def test_no_golden_file_is_left_over() -> None:
    assert {each.stem for each in GOLDEN.iterdir()} == {path.replace(" ", "-") for path in COMMANDS}


def _transcript(host: Host, fake: FakeSwarm, path: str, form: tuple[str, ...]) -> str:
    """Run a command and return its transcript, with stderr lines marked."""
    for event in (*sample_swarm.events(), END) if path == "events" else ():
        fake.events.put(event)
    result = host.swarmnet(*path.split(), *form)
    line = " ".join(["$ swarmnet", path, *(f"'{word}'" if "{" in word else word for word in form)])
    errors = "".join(f"stderr: {each}\n" for each in result.err.splitlines())
    status = f"exit status {result.status}\n" if result.status else ""
    return f"{line}\n{result.out}{errors}{status}"
