"""The command that starts this Python again, for child processes."""

import sys
from typing import Final

PYTHON: Final = (sys.executable, "-E") if sys.flags.ignore_environment else (sys.executable,)
"""A child ignores PYTHONPATH and similar variables if this process does, as the packaged programs do."""
