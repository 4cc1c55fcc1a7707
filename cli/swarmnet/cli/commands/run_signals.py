"""Forwarding of the signals that `swarmnet run` receives to its command."""

import os
import signal
import threading
from contextlib import suppress
from queue import SimpleQueue
from types import FrameType
from typing import Final

from swarmnet.api.v1 import local_pb2
from swarmnet.cli.connection.daemons import Daemon
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import SwarmnetError

_FORWARDED: Final = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGTERM")
_LAST_OUTPUT_S: Final = 0.5
_MAX_INTERRUPTS: Final = 3
"""The count of SIGINT and SIGTERM at which `run` stops waiting for its command, as docker does."""


class SignalForwarder:
    """A context in which this process's signals go to the command with `run_id`.

    A signal that cannot be forwarded ends this process, and the worker then stops the command. So does a
    SIGTERM that the command outlives by `grace_s`: scripts and `timeout` send only one.
    """

    def __init__(self, worker: Daemon, run_id: str, grace_s: float) -> None:
        self._worker, self._run_id, self._grace_s = worker, run_id, grace_s
        self._caught: SimpleQueue[signal.Signals | None] = SimpleQueue()
        self._interrupts = 0
        self._failed = False
        self._closed = threading.Event()
        handlers = {each: signal.getsignal(each) for each in signal.Signals if each.name in _FORWARDED}
        # Ignored signals stay ignored, which nohup relies on.
        self._previous = {each: handler for each, handler in handlers.items() if handler != signal.SIG_IGN}

    def __enter__(self) -> None:
        # A handler may interrupt gRPC, so it must not make the call itself.
        threading.Thread(target=self._forward, daemon=True).start()
        for number in self._previous:
            signal.signal(number, self._handle)

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._caught.put(None)
        self._restore()

    def _restore(self) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)

    def _handle(self, number: int, _: FrameType | None) -> None:
        self._interrupts += number in (signal.SIGINT, signal.SIGTERM)
        if self._failed or self._interrupts >= _MAX_INTERRUPTS:
            self._restore()
            signal.raise_signal(number)
        else:
            self._caught.put(signal.Signals(number))

    def _forward(self) -> None:
        while number := self._caught.get():
            request = local_pb2.SignalRequest(run_id=self._run_id, signal=number)
            try:
                self._worker.send_signal(request)
            except SwarmnetError as error:
                self._give_up_after(0, number, f"{number.name} was not forwarded: {error.message}")
                return
            if number is signal.SIGTERM:
                arguments = self._grace_s, number, f"it still runs {self._grace_s:g} s after SIGTERM"
                threading.Thread(target=self._give_up_after, args=arguments, daemon=True).start()

    def _give_up_after(self, delay_s: float, number: signal.Signals, reason: str) -> None:
        # The command may have just ended, with its last output still on the way.
        if self._closed.wait(delay_s + _LAST_OUTPUT_S):
            return
        self._failed = True
        with suppress(OSError):  # the terminal may be gone
            echo(f"Stopping the command, because {reason}", err=True)
        os.kill(os.getpid(), number)
