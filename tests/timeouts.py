"""How long tests wait for what must happen."""

from typing import Final

TIMEOUT_S: Final = 60.0  # only a failing test waits so long; some machines are ten times as slow as others
