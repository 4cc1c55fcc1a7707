"""The time limits of tests. They detect hangs; only a failing test waits this long."""

from typing import Final

from swarmnet.cli.lab.outside import has_own_kernel

TIMEOUT_S: Final = 300.0 if has_own_kernel() else 60.0
"""The limit of a wait for an event. On a busy machine, a guest kernel takes seconds to start a process."""
NEVER_S: Final = 10 * TIMEOUT_S
"""A value for a timeout of the product that a test does not mean to reach."""
SCALE: Final = 100
"""Unit tests multiply the product's timeouts by this, so that the shortest outlasts TIMEOUT_S."""
