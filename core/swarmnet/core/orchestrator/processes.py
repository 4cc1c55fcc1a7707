"""Service options that container tasks support and process tasks do not."""

from collections.abc import Iterator

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.log_options import unsupported_log_options
from swarmnet.core.orchestrator.mounts import LOCAL


def unsupported_options(spec: types.ServiceSpec) -> Iterator[str]:
    """Yield an error message for each option of the service that a process task cannot provide."""
    if spec.tty:
        yield "process tasks have no terminal: remove --tty"
    if spec.open_stdin:
        yield "process tasks have no input: remove stdin_open"
    yield from unsupported_log_options(spec.log_driver)
    for mount in spec.mounts:
        if mount.volume_driver not in LOCAL:
            yield (
                f"no volume driver {mount.volume_driver!r} for process tasks: use local, or an image that "
                "runs in the node's Docker engine"
            )
