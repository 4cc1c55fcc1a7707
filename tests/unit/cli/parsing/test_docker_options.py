"""Tests that docs/docker-options.md gives the true status of each docker option."""

import re
from collections import defaultdict

import pytest
from tests.unit.options_table import table

from swarmnet.cli.main import main

ROWS = table()


def test_every_option_is_supported_or_refused() -> None:
    assert {row.state for row in ROWS} == {"supported", "refused"}
    assert len({(row.command, row.option) for row in ROWS}) == len(ROWS) > 300


def test_supported_options_are_in_the_help(capsys: pytest.CaptureFixture[str]) -> None:
    done = defaultdict(set)
    for row in ROWS:
        if row.state == "supported":
            done[row.command].add(row.option)
    for command, options in done.items():
        assert main([*command.split(), "--help"]) == 0
        help_ = capsys.readouterr().out.partition("\nOptions:\n")[2]
        assert not options - set(re.findall(r"--[\w-]+", help_)), command


@pytest.mark.parametrize("row", [row for row in ROWS if row.state == "refused"], ids=str)
def test_refused_options_get_a_specific_hint(
    row: tuple[str, str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    command, option, _ = row
    assert main([*command.split(), *filter(None, [option])]) == 1
    named, hint = capsys.readouterr().err.splitlines()
    assert named == f"Error: No such {'option' if option else 'command'} {option or command.split()[-1]!r}."
    assert not hint.startswith("See ")
