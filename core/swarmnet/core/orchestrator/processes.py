"""What only tasks that are containers of an engine can have, and none that is a process."""

from __future__ import annotations

from collections.abc import Iterator

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.log_options import FILES
from swarmnet.core.orchestrator.mounts import LOCAL


def obstacles(spec: types.ServiceSpec) -> Iterator[str]:
    """Why the service's tasks cannot be processes."""
    driver = spec.log_driver
    if spec.tty:
        yield "tasks that are processes have no terminal: leave --tty out"
    if spec.open_stdin:
        yield "tasks that are processes have no input: leave stdin_open out"
    if driver.name not in FILES:
        yield f"no log driver {driver.name!r} for tasks that are processes: use json-file"
    elif unknown := sorted(driver.options.keys() - {"max-size", "max-file"}):
        yield f"no log option {unknown[0]!r} for tasks that are processes: there are max-size and max-file"
    for mount in spec.mounts:
        if mount.volume_driver not in LOCAL:
            yield (
                f"no volume driver {mount.volume_driver!r} for tasks that are processes: use local, or an "
                "image that the node's engine has"
            )
