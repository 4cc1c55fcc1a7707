"""Follow something that the swarm does until it is done, and show it; no polling, no trust in one manager.

The watch stands before the state is read, so that no change falls between the two. When the stream breaks, as
it does when its manager dies, both are done again with the next manager.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final, Protocol, TextIO, TypeVar

from swarmnet.cli.connection.manager import Manager
from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.core.text.plain import plain

if TYPE_CHECKING:
    from swarmnet.api.v1 import control_pb2
    from swarmnet.api.v1 import types_pb2 as types

VersionedT = TypeVar(
    "VersionedT", "types.Service", "types.Task", "types.KeyScope", "types.Cluster", "types.Node"
)

RETRY_DELAYS_S: Final = (0.1, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The pauses together are longer than managers take to choose a new leader; after the last one the operator
is told."""
_BAR: Final = re.compile(r"\[=*> *\]")
_INDENT: Final = " " * 5
_NARROWEST: Final = 20


class Shown(Protocol):
    """What has a place on the screen."""

    def lines(self, *, bars: bool) -> list[str]:
        """The state in lines; each keeps its place. Bars are for terminals."""


class Followed(Shown, Protocol):
    """Something in progress: how to read it, how a change changes it, and how it looks."""

    @property
    def kinds(self) -> Sequence[control_pb2.ObjectKind.ValueType]:
        """What to watch."""

    def load(self, manager: Manager) -> None:
        """Read the state as it is."""

    def absorb(self, event: control_pb2.WatchEvent) -> None:
        """Take a change in."""

    def done(self) -> bool: ...


def follow(manager: Manager, followed: Followed, out: TextIO | None, stable_s: float = 0) -> None:
    """Show it until it is done, and still is `stable_s` later; without `out`, just wait.

    Unavailable when no manager answers any more.
    """
    screen = Screen(out, wraps=True)
    failures = 0
    while True:
        try:
            with closing(manager.changes(followed.kinds)) as events:
                followed.load(manager)
                screen.show(followed)
                while not _is_stable(manager, followed, stable_s):
                    followed.absorb(next(events))
                    failures = 0
                    screen.show(followed)
                return
        except (Unavailable, OutcomeUnknown):
            if failures == len(RETRY_DELAYS_S):
                raise
        time.sleep(RETRY_DELAYS_S[failures])
        failures += 1
        manager.leave()


def _is_stable(manager: Manager, followed: Followed, stable_s: float) -> bool:
    if followed.done() and stable_s:
        time.sleep(stable_s)
        followed.load(manager)
    return followed.done()


def later(known: VersionedT | None, received: VersionedT) -> VersionedT:
    """The newer one of an object that was read and one that was told of: changes from between the watch's
    start and the reading come late."""
    return known if known is not None and known.meta.version > received.meta.version else received


class Screen:
    """Redraws its lines in place on a terminal; elsewhere, as on a dumb one, it writes those that changed.

    `wraps`: what is too long for the terminal goes on below, for reasons to be read; else it is cut, as in a
    table.
    """

    def __init__(self, out: TextIO | None, *, wraps: bool = False) -> None:
        self._out, self._wraps = out, wraps
        self._rows = 0
        self._terminal = out is not None and out.isatty() and os.environ.get("TERM") != "dumb"
        self._shown: list[str] = []

    def show(self, shown: Shown) -> None:
        if self._out is None:
            return
        lines = [plain(line, "\t") for line in shown.lines(bars=self._terminal)]
        if lines == self._shown:
            return
        self._out.writelines(self._redrawn(lines) if self._terminal else self._changed(lines))
        self._out.flush()
        self._shown = lines

    def _redrawn(self, lines: Sequence[str]) -> Iterator[str]:
        import shutil

        columns, height = shutil.get_terminal_size()
        width = columns - 1
        rows = list(_wrapped(lines, width, height - 1)) if self._wraps else [line[:width] for line in lines]
        if self._rows:
            yield f"\x1b[{self._rows}A"
        yield "\x1b[J"
        yield from (f"{row}\n" for row in rows)
        self._rows = len(rows)

    def _changed(self, lines: Sequence[str]) -> Iterator[str]:
        return (f"{line}\n" for i, line in enumerate(lines) if self._shown[i : i + 1] != [line])


def _wrapped(lines: Sequence[str], width: int, height: int) -> Iterator[str]:
    """The rows that there is room for: more could not be drawn anew. Bars stay on their line."""
    import textwrap

    spare = max(height - len(lines), 0)
    for line in lines[:height]:
        if width < _NARROWEST or _BAR.search(line):
            yield line[:width]
            continue
        rows = textwrap.wrap(line, width, subsequent_indent=_INDENT, max_lines=1 + spare, placeholder="…")
        spare -= max(len(rows) - 1, 0)
        yield from rows or [""]
