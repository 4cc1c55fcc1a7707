"""Attachments as releases up to 0.3.0 assigned and recorded them."""

import json
from pathlib import Path
from typing import Any

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.orchestrator import attached


def kind_of(assigned: dispatcher.AssignedTask) -> dispatcher.TaskKind.ValueType:
    """Return a task's kind, which older managers only imply."""
    return assigned.kind or attached.kind_of(assigned.task)


def convert_record(old: dict[str, Any]) -> dict[str, Any]:
    """Convert the record of a plugin's container into the fields of a lease."""
    namespace, id_ = old["namespace"], old["endpoint_id"]
    return {name: old[name] for name in ("key", "path", "network", "names")} | {
        "id": id_,
        "endpoint": (old["network"], (), ""),
        "mount": (namespace["path"], old["inode"], id_, namespace["needs_egress"]),
        "interface": namespace["interface"],
    }


def process_interface(sandbox: Path) -> tuple[str, bool]:
    """Return the interface of a sandbox of `swarmnet attach`, and whether the sandbox provides egress.

    Raise OSError or ValueError if no older release created it.
    """
    match json.loads(sandbox.with_suffix(".lent").read_bytes()):
        case [int(first), bool(is_alone), _]:
            return f"eth{first}", is_alone
    raise ValueError("not the record of an adopted process")
