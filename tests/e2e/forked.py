"""Manager processes forked from a server that has already imported their modules.

Imports cost a manager most of a CPU second, and the tests start about two hundred. A forked manager runs the
same `main` in a process of its own. Labs and benchmarks start managers as programs, and so cover start-up.
"""

import asyncio
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from swarmnet.host.system import libc

_CONTEXT: Final = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.e2e.preloaded", __name__])
_POLL_S: Final = 0.01


class Forked:
    """A process that runs `target(*arguments)`, with the part of Popen's interface that tests use."""

    def __init__(self, target: Callable[..., object], *arguments: Any) -> None:
        self._process = _CONTEXT.Process(target=target, args=arguments, daemon=True)
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def send_signal(self, number: signal.Signals) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    def wait(self, timeout: float | None = None) -> int | None:
        """Return the exit status, or None if the process still runs after `timeout` seconds."""
        self._process.join(timeout)
        return self.returncode

    async def ended(self) -> int:
        """Wait for the exit status without blocking the event loop."""
        while (status := self.returncode) is None:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return status


def fork_manager(arguments: Sequence[str], log: Path, network_namespace: str = "") -> Forked:
    """Start swarmnet-manager with its standard error appended to `log`."""
    log.touch()
    return Forked(_run_manager, list(arguments), log, network_namespace, dict(os.environ))


def _run_manager(arguments: list[str], log: Path, network_namespace: str, environ: dict[str, str]) -> None:
    from swarmnet.manager.main import main

    with log.open("ab") as file:
        os.dup2(file.fileno(), 2)
    if network_namespace:
        libc.setns(network_namespace, libc.CLONE_NEWNET)
    os.environ.clear()
    os.environ.update(environ)
    sys.argv = ["swarmnet-manager", *arguments]
    main()
