"""Signals as people and images write them."""

from __future__ import annotations

import signal


def signal_of(text: str) -> int:
    """The signal by name, with or without SIG, by number, or as SIGRTMIN+3. ValueError if there is none."""
    name, plus, offset = text.upper().removeprefix("SIG").partition("+")
    number = int(name) if name.isdecimal() else int(signal.Signals.__members__.get(f"SIG{name}", 0))
    if plus:
        number += int(offset)
    if not number or number not in signal.valid_signals():
        raise ValueError(f"stop signal {text!r} is none")
    return number
