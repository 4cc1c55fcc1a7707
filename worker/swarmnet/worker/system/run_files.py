"""The paths that a starting worker needs before it has imported its configuration."""

from pathlib import Path
from typing import Final

DEFAULT_RUN_DIR: Final = Path("/run/swarmnet")
VIEWS_FILE: Final = "names.json"
