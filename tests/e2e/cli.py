"""Run CLI commands in the test process, which is much faster than a process for each command."""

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


def shorten_retire_grace(run_dir: str) -> None:
    """Shorten the grace period of retired keys from ten seconds to one, so that rotations finish sooner."""
    grace = Duration(seconds=MIN_RETIRE_GRACE_S)
    with closing(Manager([Endpoint(path=f"{run_dir}/manager.sock")])) as managers:
        managers.UpdateCluster(control_pb2.UpdateClusterRequest(retire_grace=grace))


@dataclass(frozen=True)
class Result:
    status: int
    out: str
    err: str


def run_cli(arguments: tuple[str, ...], **settings: str) -> Result:
    """Run `swarmnet` and return the result. `settings` replace all `SWARMNET_*` variables."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SWARMNET_")}
    environment |= {f"SWARMNET_{name.upper()}": value for name, value in settings.items()}
    out, err = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
    with patch.dict(os.environ, environment, clear=True), redirect_stdout(out), redirect_stderr(err):
        try:
            status = main(arguments)
        except SystemExit as stop:
            status = int(stop.code or 0)
    return Result(status, *(each.buffer.getvalue().decode() for each in (out, err)))
