"""Repetition of commands that ran into one of swarmnet's own timeouts.

Daemons give up on a call after a few seconds, and managers that miss heartbeats elect a new leader. On a busy
machine both happen without a fault. A stall can also outlast the captures of `encryption verify`.
"""

import time
from collections.abc import Callable
from typing import Final

from swarmnet.cli.lab.instance import COMMAND_TIMEOUT_S
from swarmnet.cli.output import error_codes
from swarmnet.core.errors import AlreadyExists, Cause, Conflict, DeadlineExceeded, OutcomeUnknown, Unavailable

Outcome = tuple[int, str]
"""A command's exit status and output, including its error codes."""

_TEMPORARY: Final = {
    *(each.status for each in (Unavailable, DeadlineExceeded, OutcomeUnknown, Conflict)),
    Cause.MEMBERSHIP_BUSY,
    error_codes.PROBES_MISSED,
}
_ALREADY_DONE: Final = {AlreadyExists.status, Cause.ALREADY_MEMBER}
_PAUSE_S: Final = 0.5


def outlast_timeouts(attempt: Callable[[], Outcome]) -> Outcome:
    """Run a command until it succeeds or fails for another reason than a timeout, and return the outcome.

    If a repetition finds that an earlier attempt took effect, return success with no output. A command that
    keeps timing out fails after COMMAND_TIMEOUT_S.
    """
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    status, output = attempt()
    while status and error_codes.codes_in(output) & _TEMPORARY and time.monotonic() < deadline:
        time.sleep(_PAUSE_S)
        status, output = attempt()
        if status and error_codes.codes_in(output) & _ALREADY_DONE:
            return 0, ""
    return status, error_codes.without_codes(output)


def with_codes(command: str) -> list[str]:
    """Return the words of a command line that also prints its error codes."""
    return ["env", f"{error_codes.VARIABLE}=1", *command.split()]
