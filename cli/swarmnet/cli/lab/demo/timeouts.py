"""Repetition of commands that ran into one of swarmnet's own timeouts.

Daemons give up on a call after a few seconds, and managers that miss heartbeats elect a new leader. On a busy
machine both happen without a fault. All errors have exit status 1, so only their text tells them apart.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Final

from swarmnet.cli.lab.instance import COMMAND_TIMEOUT_S

Outcome = tuple[int, str]
"""A command's exit status and output."""

_TEMPORARY: Final = re.compile(
    r"Try again|Retry|[Tt]ry another manager|Connect to another manager"
    r"|does not have a leader|is not the leader"
    r"|may or may not|may have taken effect|may still (be made|take effect)"
    r"|did not (answer|end) within|Timeout was reached|cannot reach a manager"
)
_PROBES_MISSED: Final = re.compile(r"not (sent|received|seen)$|did not respond", re.MULTILINE)
"""Output of `encryption verify` after a stall has outlasted the nodes' captures, which last a few seconds."""
_PLAINTEXT: Final = re.compile(r"IN CLEAR$", re.MULTILINE)
_ALREADY_DONE: Final = re.compile(r"already (exists|part of a swarm)")
_PAUSE_S: Final = 0.5


def outlast_timeouts(attempt: Callable[[], Outcome]) -> Outcome:
    """Run a command until it succeeds or fails for another reason than a timeout, and return the outcome.

    If a repetition finds that an earlier attempt took effect, return success with no output. A command that
    keeps timing out fails after COMMAND_TIMEOUT_S.
    """
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    status, output = attempt()
    while status and _is_timeout(output) and time.monotonic() < deadline:
        time.sleep(_PAUSE_S)
        status, output = attempt()
        if status and _ALREADY_DONE.search(output):
            return 0, ""
    return status, output


def _is_timeout(output: str) -> bool:
    return not _PLAINTEXT.search(output) and bool(_TEMPORARY.search(output) or _PROBES_MISSED.search(output))
