"""The command line in this process: a process for each command would take many times as long."""

from __future__ import annotations

import io
import os
from contextlib import closing, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from unittest.mock import patch

from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.main import main
from swarmnet.core.limits import MIN_RETIRE_GRACE_S


def retire_soon(run_dir: str) -> None:
    """A rotated key is kept for a second, not for ten, which whoever rotates would wait for."""
    grace = Duration(seconds=MIN_RETIRE_GRACE_S)
    with closing(Manager([Endpoint(path=f"{run_dir}/manager.sock")])) as managers:
        managers.UpdateCluster(control_pb2.UpdateClusterRequest(retire_grace=grace))


@dataclass(frozen=True)
class Result:
    status: int
    out: str
    err: str


def typed(arguments: tuple[str, ...], **settings: str) -> Result:
    """What `swarmnet` does with the arguments where its settings (`SWARMNET_…`) are these and no others."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SWARMNET_")}
    environment |= {f"SWARMNET_{name.upper()}": value for name, value in settings.items()}
    out, err = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
    with patch.dict(os.environ, environment, clear=True), redirect_stdout(out), redirect_stderr(err):
        try:
            status = main(arguments)
        except SystemExit as leaving:
            status = int(leaving.code or 0)
    return Result(status, *(each.buffer.getvalue().decode() for each in (out, err)))
