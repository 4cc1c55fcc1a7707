"""Retries of a command that reads an object, edits it and writes it back."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from swarmnet.core.errors import Conflict

T = TypeVar("T")
_ATTEMPTS: Final = 10


def retry_on_conflict(edit: Callable[[], T]) -> T:
    """Call `edit` again if the object changed after it was read, for example by a rolling update."""
    for _ in range(_ATTEMPTS - 1):
        with suppress(Conflict):
            return edit()
    return edit()
