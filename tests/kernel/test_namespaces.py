"""A thread's return to its own network namespace, in a process that has lost the privilege for it."""

import signal
import subprocess
import sys

from tests.support.timeouts import TIMEOUT_S

PRELUDE = """
import contextlib, os, threading, types
from swarmnet.host.runtime.memory import disable_core_dumps
from swarmnet.worker.network.netlink.closing import close_later
from swarmnet.worker.network.overlay.namespaces import entered_path, in_temporary_namespace
disable_core_dumps()
"""


def exit_status(code: str) -> int:
    return subprocess.run([sys.executable, "-c", PRELUDE + code], check=False, timeout=TIMEOUT_S).returncode


def test_unprivileged_thread_can_stay_in_the_hosts_namespace() -> None:
    assert exit_status("os.setuid(65534)\nwith entered_path(None): pass") == 0


def test_unprivileged_thread_gets_an_error_instead_of_a_new_namespace() -> None:
    code = "os.setuid(65534)\nwith contextlib.suppress(PermissionError), in_temporary_namespace(): exit(3)"
    assert exit_status(code) == 0


def test_thread_that_cannot_return_ends_the_process() -> None:
    assert exit_status("with in_temporary_namespace(): os.setuid(65534)") == -signal.SIGABRT


def test_unprivileged_process_closes_its_netfilter_sockets() -> None:
    code = f"""
os.setuid(65534)
closed = threading.Event()
close_later(types.SimpleNamespace(close=closed.set))
assert closed.wait({TIMEOUT_S / 2})
"""
    assert exit_status(code) == 0
