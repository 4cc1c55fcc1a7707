"""Sharing of the GIL between the event loop and CPU-bound threads."""

import sys
import time
from collections.abc import Iterable
from typing import Final

_SWITCH_INTERVAL_S: Final = 0.0005
_SLEEP_S: Final = 0.001


def set_switch_interval() -> None:
    """Shorten the interpreter's thread switch interval.

    The default of 5 ms delays each event loop step by that much while another thread encodes a snapshot or
    programs the data path.
    """
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


def join_yielding_gil(parts: Iterable[bytes]) -> bytes:
    """Concatenate lazily produced parts on a background thread, sleeping regularly to release the GIL.

    Compiled code (core/compile.py) holds the GIL until it returns. And while a thread computes without pause,
    the event loop waits a whole switch interval after each of its I/O calls.
    """
    taken: list[bytes] = []
    sleep_at = time.monotonic() + _SWITCH_INTERVAL_S
    for part in parts:
        taken.append(part)
        if time.monotonic() >= sleep_at:
            time.sleep(_SLEEP_S)
            sleep_at = time.monotonic() + _SWITCH_INTERVAL_S
    return b"".join(taken)
