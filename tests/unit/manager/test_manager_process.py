"""The settings of the manager's process."""

import os
import subprocess
import sys

import pytest
from tests.e2e.manager_process import Manager
from tests.support.timeouts import TIMEOUT_S

PREPARED = """
from swarmnet.manager.main import prepare_grpc
prepare_grpc()
import grpc
grpc.insecure_channel("127.0.0.1:1").close()
"""
DUMPABLE = """
import ctypes
from swarmnet.manager import daemon, main
PR_GET_DUMPABLE = 3
def report():
    print(ctypes.CDLL(None).prctl(PR_GET_DUMPABLE, 0, 0, 0, 0))
def create_daemon(settings):
    report()
    raise SystemExit
daemon.Daemon = create_daemon
report()
main.main()
"""


@pytest.mark.slow
def test_grpc_knows_every_setting_that_it_is_given() -> None:
    """gRPC reports unknown settings on stderr at any log level."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC")}
    done = subprocess.run(
        [sys.executable, "-c", PREPARED], stderr=subprocess.PIPE, env=environment, check=True, text=True
    )
    assert done.stderr == ""


@pytest.mark.slow
def test_core_dumps_are_disabled_before_the_daemon_reads_its_keys(tmp_path):
    command = [sys.executable, "-Xutf8", "-c", DUMPABLE, *Manager(tmp_path).arguments()]
    assert subprocess.check_output(command, text=True, timeout=TIMEOUT_S).split() == ["1", "0"]
