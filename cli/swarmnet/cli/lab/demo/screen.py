"""Terminal output of the demo: numbered steps, commands and results."""

import sys
import time
from collections.abc import Generator
from contextlib import contextmanager

from click import echo, style

MAX_LINES = 12
"""Maximum number of output lines shown per command."""


class Screen:
    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._number = 0

    @property
    def is_terminal(self) -> bool:
        return sys.stdout.isatty()

    @contextmanager
    def step(self, title: str) -> Generator[list[str]]:
        """Print a step's title, and yield a list for its results.

        The results are printed after ✓, or after ✗ if the block raises an exception.
        """
        self._number += 1
        counter = f"[{self._number:>2}/{self._steps}]"
        echo(f"\n{style(counter, fg='cyan', bold=True)} {style(title, bold=True)}")
        started = time.monotonic()
        facts: list[str] = []
        try:
            yield facts
        except BaseException:
            self._verdict("✗", "red", started, facts)
            raise
        self._verdict("✓", "green", started, facts)

    def command(self, host: str, argv: str) -> None:
        echo(f"    {style(f'{host}# ', dim=True)}{style(argv, bold=True)}")

    def output(self, text: str) -> None:
        lines = text.rstrip().splitlines()
        shown = lines if len(lines) <= MAX_LINES else lines[: MAX_LINES - 1]
        for line in shown:
            echo(f"    {line}")
        if len(shown) < len(lines):
            echo(style(f"    … {len(lines) - len(shown)} more lines", dim=True))

    def verdict(self, text: str, colour: str) -> None:
        """Print the overall result of the demo."""
        echo(style(f"\n{text}", fg=colour, bold=True))

    def _verdict(self, mark: str, colour: str, started: float, facts: list[str]) -> None:
        taken = style(f"{time.monotonic() - started:6.2f} s", dim=True)
        echo(f"  {style(mark, fg=colour, bold=True)}{taken}  {'; '.join(facts)}")
