"""The location of the static tini, which is the init of process tasks."""

from __future__ import annotations

import os
import sys

_PROGRAMS = (
    "/usr/bin/tini-static",
    "/usr/local/bin/tini-static",
    "/sbin/tini-static",
    "/usr/libexec/docker/docker-init",
)


def find_program() -> str:
    """Return the path of the package's static tini, or else the host's, or an empty string."""
    bundled = os.path.join(os.path.dirname(sys.executable), "tini-static")
    return next((path for path in (bundled, *_PROGRAMS) if os.access(path, os.X_OK)), "")
