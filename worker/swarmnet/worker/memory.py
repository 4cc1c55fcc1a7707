"""A worker overwrites what it frees, and frees soon what it dropped: see host/runtime/memory.py."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from swarmnet.host.runtime.memory import wiping_environment

if TYPE_CHECKING:
    import asyncio

SWEEP_AFTER_S: Final = 1.0
"""The pass that dropped a key, and what it awaited, are over by then; several drops share one sweep."""


def wipe_what_is_freed() -> None:
    """Start this process again, with the same number and arguments, unless it wipes already."""
    if (environment := wiping_environment(os.environ)) is not None:
        os.execve(sys.executable, sys.orig_argv, environment)  # noqa: S606 - it is ourselves


def look_for_garbage_seldom() -> None:
    """To look at all that is there holds up the event loop for 80 ms, and finds next to nothing: what was
    imported stays, and a swarm's tables are no garbage. Keys have a sweeper."""
    gc.freeze()
    gc.set_threshold(700, 10, 250)


class Sweeper:
    """Frees what nobody can reach any more soon after a key was dropped: one that is part of a cycle of
    objects would stay until the collector happens to look, for minutes in a quiet worker. Event loop only."""

    def __init__(self, collect: Callable[[], object] = gc.collect) -> None:
        self._collect = collect
        self._due: asyncio.TimerHandle | None = None

    def soon(self) -> None:
        import asyncio  # here: the process that only starts itself again would take three times as long

        if self._due is None:
            self._due = asyncio.get_running_loop().call_later(SWEEP_AFTER_S, self._sweep)

    def _sweep(self) -> None:
        self._due = None
        self._collect()
