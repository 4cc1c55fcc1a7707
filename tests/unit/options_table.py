"""docs/docker-options.md as rows: what swarmnet makes of each option of docker's commands."""

import re
from pathlib import Path
from typing import Final, NamedTuple

PAGE: Final = Path(__file__).parents[2] / "docs/docker-options.md"
_WORDS: Final = re.compile(r"`([^`]+)`")


class Row(NamedTuple):
    """`option` is empty for a command as a whole."""

    command: str
    option: str
    state: str


def table() -> list[Row]:
    """A row has the state after its commands, or those of the heading, and its options."""
    rows: list[Row] = []
    heading: list[str] = []
    for line in PAGE.read_text().splitlines():
        if line.startswith("## "):
            heading = _WORDS.findall(line)
        elif line.startswith("| `"):
            cells = [cell.strip() for cell in line.split("|")[1:-1]]
            state = next(cell for cell in cells if "`" not in cell)
            *named, last = (_WORDS.findall(cell) for cell in cells[: cells.index(state)])
            commands = named[0] if named else heading
            pairs = [(command, option) for command in commands for option in last] or [
                (each, "") for each in last
            ]
            rows += [Row(command, option, state) for command, option in pairs]
    return rows
