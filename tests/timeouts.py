"""The default timeout of tests that wait for an event."""

from typing import Final

TIMEOUT_S: Final = 60.0  # generous for slow machines; only a failing test waits this long
