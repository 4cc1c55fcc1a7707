"""The time limits of tests. They detect hangs; only a failing test waits this long."""

from pathlib import Path
from typing import Final

_IN_USER_MODE_LINUX: Final = "User Mode Linux" in Path("/proc/cpuinfo").read_text()

TIMEOUT_S: Final = 300.0 if _IN_USER_MODE_LINUX else 60.0
"""The limit of a wait for an event. On a busy machine, user-mode-linux takes seconds to start a process."""
NEVER_S: Final = 10 * TIMEOUT_S
"""A value for a timeout of the product that a test does not mean to reach."""
