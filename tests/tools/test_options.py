"""docs/docker-options.md has every option that docker's own help lists."""

import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import click
import pytest
from tests.tools.swarm import CLIENTS
from tests.unit.options_table import table

from swarmnet.cli.main import cli

NOUNS = ("service", "network", "volume", "secret", "config")
OPTION = re.compile(r"^ +(?:(-\w), )? *(--[a-z][\w-]*)(?=\s|$)", re.MULTILINE)
HELP = "--help"


def help_of(client: str, command: str) -> str:
    argv = [client, *command.split(), HELP]
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout


def commands_of(client: str) -> list[str]:
    lists = {noun: help_of(client, noun).partition("\nCommands:\n")[2] for noun in NOUNS}
    verbs = {noun: re.findall(r"^  (\w+) ", text, re.MULTILINE) for noun, text in lists.items()}
    return ["run", "exec", *(f"{noun} {verb}" for noun in NOUNS for verb in verbs[noun])]


def options_of(client: str, command: str) -> dict[str, str]:
    """Return a command's short options, by long name."""
    letters = {name: letter for letter, name in OPTION.findall(help_of(client, command))}
    assert letters.pop(HELP, "") == ""
    return letters


def letters(command: str) -> set[str]:
    subcommand: click.Command = cli
    for word in command.split():
        assert isinstance(subcommand, click.Group)
        subcommand = subcommand.get_command(click.Context(subcommand), word) or subcommand
    return {name for each in subcommand.params for name in each.opts}


@pytest.mark.parametrize("client", CLIENTS)
def test_every_option_of_dockers_help_is_in_the_table(client: str) -> None:
    rows = {(row.command, row.option): row.state for row in table()}
    commands = commands_of(client)
    assert len(commands) > 25
    with ThreadPoolExecutor(4) as threads:
        listed = dict(zip(commands, threads.map(partial(options_of, client), commands), strict=True))
    offered = {(command, option) for command, options in listed.items() for option in options}
    refused = {command for command, option in rows if not option}
    assert {(command, option) for command, option in offered - rows.keys() if command not in refused} == set()
    for command, options in listed.items():
        supported = {
            letter for name, letter in options.items() if letter and rows.get((command, name)) == "supported"
        }
        assert supported <= letters(command), command
