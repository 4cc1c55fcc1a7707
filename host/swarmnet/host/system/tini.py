"""The location of the static tini, which is the init of process tasks."""

import os

_PROGRAMS = (
    "/usr/bin/tini-static",
    "/usr/local/bin/tini-static",
    "/sbin/tini-static",
    "/usr/libexec/docker/docker-init",
)


def find_program() -> str:
    """Return the path of the host's static tini, or an empty string."""
    return next((path for path in _PROGRAMS if os.access(path, os.X_OK)), "")
