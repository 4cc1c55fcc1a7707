"""Removal of dropped secrets from the worker's memory: wiping on free, and timely garbage collection.

host/runtime/memory.py explains the mechanism.
"""

import gc
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from swarmnet.host.runtime.memory import wiping_environment

if TYPE_CHECKING:
    import asyncio

SWEEP_AFTER_S: Final = 1.0
"""The delay before a collection. The pass that dropped a key has ended by then, and drops share one sweep."""


def enable_memory_wiping() -> None:
    """Re-execute this process so that the allocator wipes freed memory, unless it already does."""
    argv, environment = sys.orig_argv, dict(os.environ)
    if sys.flags.ignore_environment:
        # The packages' -E would also ignore PYTHONMALLOC. Removing the variables isolates as well.
        script_at = len(argv) - len(sys.argv)
        argv = [*map(_without_isolation, argv[:script_at]), *argv[script_at:]]
        environment = {name: value for name, value in environment.items() if not name.startswith("PYTHON")}
    if (wiping := wiping_environment(environment)) is not None:
        os.execve(sys.executable, argv, wiping)  # noqa: S606 - this program itself


def _without_isolation(option: str) -> str:
    """Replace the interpreter's flags -E and -I with ones that keep only the search path clean."""
    if not option.startswith("-"):
        return option
    rest = option.lstrip("-bBdEiIOPqRsSuvx")
    return option.removesuffix(rest).replace("E", "P").replace("I", "Ps") + rest


def make_full_collections_rare() -> None:
    """Freeze the existing objects and make full garbage collections rare.

    A full collection blocks the event loop for 80 ms and finds almost nothing. Sweeper handles dropped keys.
    """
    gc.freeze()
    gc.set_threshold(700, 10, 250)


def collect_frozen() -> None:
    """Collect all garbage, also among the frozen objects, which include a membership resumed at start."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()


class Sweeper:
    """Runs the garbage collector shortly after a key is dropped. Use it only on the event loop.

    Otherwise a key could stay for minutes in a reference cycle, or in Python's reused buffer for new bytes.
    """

    def __init__(self, collect: Callable[[], object] = gc.collect) -> None:
        self._collect = collect
        self._due: asyncio.TimerHandle | None = None

    def schedule(self) -> None:
        import asyncio  # imported late: it would triple the time until the process re-executes

        if self._due is None:
            self._due = asyncio.get_running_loop().call_later(SWEEP_AFTER_S, self._sweep)

    def cancel(self) -> None:
        if self._due is not None:
            self._due.cancel()
        self._due = None

    def _sweep(self) -> None:
        self._due = None
        self._collect()
