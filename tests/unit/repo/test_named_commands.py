"""Every command that a message or a page of the manual names is there, with the options that it is given."""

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
"""A line of a message that is the command itself, to be copied; the two words begin sentences."""
TYPED: Final = re.compile(r"^ {4}(?:.*[#|$(] ?)?swarmnet ([a-z-].*)", re.MULTILINE)
OTHERS_OPTIONS: Final = {"create", "run", "exec", "kernel", "attach"}
"""Behind their arguments stands another program, with its own options."""
NOT_OURS: Final = "create"
"""`swarmnet create` is in the words of docker's refusal, and there is none: the line below them has the
command to use."""


def wrong(typed: str) -> str:
    """What of it there is not, or nothing."""
    command: click.Command = cli
    path = "swarmnet"
    for word in _words(typed):
        if word.startswith("-") and word.strip("-"):
            if not _has(command, word):
                return f"{path} has no {word}"
        elif isinstance(command, click.Group):
            subcommand = command.get_command(click.Context(command), word)
            if subcommand is not None:
                command, path = subcommand, f"{path} {word}"
            elif re.fullmatch("[a-z-]+", word):  # else it stands for several, or is an argument
                return f"{path} has no {word}"
        elif command.name in OTHERS_OPTIONS:
            return ""
    return ""


def _words(typed: str) -> list[str]:
    line = re.split(r" [#|<>&]|\\$", typed.replace("\\|", "|"))[0]
    try:
        return shlex.split(line)
    except ValueError:  # a quotation that goes on in the next line
        return line.split()


def _has(command: click.Command, word: str) -> bool:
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
def test_each_command_that_is_named_is_there(source: object, example: tuple[str, str]) -> None:
    named = list(source())  # type: ignore[operator]
    assert len(named) > 100
    assert example in named
    missing = {
        f"{where}: {each}: {why}" for where, each in named if each != NOT_OURS and (why := wrong(each))
    }
    assert missing == set()


def test_a_command_or_option_that_is_not_there_is_noticed() -> None:
    assert wrong("node promise w1")
    assert wrong("node rm --forced w1")
    assert not wrong("exec -it web.1 sh -x")
