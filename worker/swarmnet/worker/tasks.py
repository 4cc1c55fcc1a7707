"""The subprocess entry points of release 0.2.0, forwarded to their current modules.

A running worker starts a subprocess with `from swarmnet.worker.tasks import NAME; NAME.run()`, and keeps
doing so between the upgrade of its files and its restart.
Release 0.1.0 has no forwarding, because its worker cannot read the status file of a current shim.
"""

import sys

_PACKAGES = {
    **dict.fromkeys(("shim", "fork_server", "exec_shim", "exec_in_task", "hide_in_task"), "shim"),
    **dict.fromkeys(("importing", "unpacking"), "images"),
}


def __getattr__(name: str) -> object:
    """Import only the requested module: a shim keeps every import in memory for the life of its task."""
    if name not in _PACKAGES:
        raise AttributeError(name)
    module = f"swarmnet.worker.orchestrator.{_PACKAGES[name]}.{name}"
    __import__(module)
    return sys.modules[module]
