"""Every command and option that a message or the manual mentions exists."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from typing import Final

import click
import pytest
from tests.unit.repo.test_destructive_advice import ROOT, ROOTS, texts

from swarmnet.cli.main import cli

NAMED: Final = re.compile(r"[`']swarmnet ([a-z-][^`']*)[`']")
ADVISED: Final = re.compile(r"^ *swarmnet (?!has |chooses )([a-z-].*)", re.MULTILINE)
"""A message line that is a command to copy. "swarmnet has" and "swarmnet chooses" start sentences."""
TYPED: Final = re.compile(r"^ {4}(?:.*[#|$(] ?)?swarmnet ([a-z-].*)", re.MULTILINE)
RUNS_A_PROGRAM: Final = {"create", "run", "exec", "kernel", "attach"}
"""Commands whose arguments include another program with its own options."""
DOCKER_ONLY: Final = "create"
"""Docker's error text mentions `swarmnet create`, which does not exist."""


def find_unknown(command_line: str) -> str:
    """Return a description of the first unknown subcommand or option, or an empty string."""
    command: click.Command = cli
    path = "swarmnet"
    for word in _words(command_line):
        if word.startswith("-") and word.strip("-"):
            if not _has_option(command, word):
                return f"{path} has no {word}"
        elif isinstance(command, click.Group):
            subcommand = command.get_command(click.Context(command), word)
            if subcommand is not None:
                command, path = subcommand, f"{path} {word}"
            elif re.fullmatch("[a-z-]+", word):  # otherwise a placeholder or an argument
                return f"{path} has no {word}"
        elif command.name in RUNS_A_PROGRAM:
            return ""
    return ""


def _words(command_line: str) -> list[str]:
    line = re.split(r" [#|<>&]|\\$", command_line.replace("\\|", "|"))[0]
    try:
        return shlex.split(line)
    except ValueError:  # a quoted string that continues on the next line
        return line.split()


def _has_option(command: click.Command, word: str) -> bool:
    names = {name for each in command.params for name in (*each.opts, *each.secondary_opts)} | {"--help"}
    option = word.partition("=")[0]
    return (
        "{" in option
        or option in names
        or (option[1] != "-" and all(f"-{letter}" in names for letter in option[1:]))
    )


def messages() -> Iterator[tuple[str, str]]:
    for path in (path for root in ROOTS for path in (ROOT / root / "swarmnet").rglob("*.py")):
        for text in texts(ast.parse(path.read_text())):
            yield from ((path.name, each) for each in (*NAMED.findall(text), *ADVISED.findall(text)))


def pages() -> Iterator[tuple[str, str]]:
    for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")):
        text = path.read_text()
        yield from ((path.name, each) for each in (*NAMED.findall(text), *TYPED.findall(text)))


@pytest.mark.parametrize(
    ("source", "example"),
    [
        (messages, ("errors.py", "service create --name NAME --network {} {}")),
        (pages, ("tutorial.md", "node ls")),
    ],
    ids=["messages", "pages"],
)
def test_every_mentioned_command_exists(source: object, example: tuple[str, str]) -> None:
    named = list(source())  # type: ignore[operator]
    assert len(named) > 100
    assert example in named
    missing = {
        f"{where}: {each}: {why}"
        for where, each in named
        if each != DOCKER_ONLY and (why := find_unknown(each))
    }
    assert missing == set()


def test_unknown_commands_and_options_are_detected() -> None:
    assert find_unknown("node promise w1")
    assert find_unknown("node rm --forced w1")
    assert not find_unknown("exec -it web.1 sh -x")
