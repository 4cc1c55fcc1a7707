"""Service options that container tasks support and process tasks do not."""

from __future__ import annotations

from collections.abc import Iterator

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.log_options import FILE_DRIVERS
from swarmnet.core.orchestrator.mounts import LOCAL


def unsupported_options(spec: types.ServiceSpec) -> Iterator[str]:
    """Yield an error message for each option of the service that a process task cannot provide."""
    driver = spec.log_driver
    if spec.tty:
        yield "process tasks have no terminal: remove --tty"
    if spec.open_stdin:
        yield "process tasks have no input: remove stdin_open"
    if driver.name not in FILE_DRIVERS:
        yield f"no log driver {driver.name!r} for process tasks: use json-file"
    elif unknown := sorted(driver.options.keys() - {"max-size", "max-file"}):
        yield f"no log option {unknown[0]!r} for process tasks: use max-size or max-file"
    for mount in spec.mounts:
        if mount.volume_driver not in LOCAL:
            yield (
                f"no volume driver {mount.volume_driver!r} for process tasks: use local, or an image that "
                "runs in the node's Docker engine"
            )
