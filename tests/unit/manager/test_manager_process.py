"""The gRPC settings of the manager's process."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PREPARED = """
from swarmnet.manager.main import prepare_grpc
prepare_grpc()
import grpc
grpc.insecure_channel("127.0.0.1:1").close()
"""


@pytest.mark.slow
def test_grpc_knows_every_setting_that_it_is_given() -> None:
    """gRPC reports unknown settings on stderr at any log level."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC")}
    done = subprocess.run(
        [sys.executable, "-c", PREPARED], stderr=subprocess.PIPE, env=environment, check=True, text=True
    )
    assert done.stderr == ""
