"""Parsing of signal names and numbers."""

import signal


def signal_of(text: str) -> int:
    """Parse a signal such as `TERM`, `SIGTERM`, `15` or `SIGRTMIN+3`. Raise ValueError if it is unknown."""
    name, plus, offset = text.upper().removeprefix("SIG").partition("+")
    try:
        number = int(name) if name.isdecimal() else int(signal.Signals.__members__.get(f"SIG{name}", 0))
        number += int(offset) if plus else 0
    except ValueError:
        number = 0
    if not number or number not in signal.valid_signals():
        raise ValueError(f"invalid stop signal {text!r}")
    return number
