"""What a daemon tells systemd's watchdog when it is healthy, hung or slow."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
from tests.support.timeouts import TIMEOUT_S

pytestmark = pytest.mark.slow

PRELUDE = """
import os, queue, threading, time
from swarmnet.host.daemon.systemd import notify
from swarmnet.host.daemon.watchdog import WATCHDOG
WATCHDOG.start(os.environ)
calls = queue.SimpleQueue()
def serve():
    while True: calls.get()()
"""
READY = "WATCHDOG.report_ready(calls.put)\n"
ALIVE, HUNG, SLOW = (f"WATCHDOG_USEC={us}\nWATCHDOG=1" for us in (1_000_000, 50_000, 10_000_000))


@pytest.fixture
def daemon(tmp_path):
    """Yield a function that starts a script, and returns its process and its notifications."""
    with ExitStack() as stack, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address := str(tmp_path / "notify"))
        systemd.settimeout(TIMEOUT_S)

        def start(script, **variables):
            environment = {"NOTIFY_SOCKET": address, **(variables or {"WATCHDOG_USEC": "1000000"})}
            command = [sys.executable, "-u", "-c", PRELUDE + script]
            process = stack.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process, (systemd.recv(99).decode() for _ in range(600))

        yield start


def assert_outlives_two_timeouts(messages):
    pings = (each for each in messages if each.endswith("WATCHDOG=1"))
    for _ in range(20):
        assert next(pings) in (ALIVE, SLOW)


def test_an_idle_daemon_stays_alive(daemon):
    assert_outlives_two_timeouts(daemon(READY + "serve()")[1])


@pytest.mark.parametrize(
    "hang",
    [
        "threading.Event().wait()",
        "while True: pass",
        "threading.Thread(target=serve).start()\nwith WATCHDOG.watching([].append): time.sleep(999)",
    ],
    ids=["deadlock", "endless loop", "second loop"],
)
def test_a_hung_loop_asks_for_a_restart_and_logs_where_it_is(daemon, hang):
    process, messages = daemon(READY + hang)
    assert HUNG in messages
    assert b"<string>:" in process.stdout.readline()


def test_a_loop_that_gets_no_cpu_is_not_hung(daemon):
    pin = f"import os; os.sched_setaffinity(0, [{min(os.sched_getaffinity(0))}])\n"
    daemon(pin + "while True: pass", UNWATCHED="1")
    # Hashing releases the GIL, so only the loop's thread starves.
    work = "os.nice(19)\nhashlib.pbkdf2_hmac('sha256', b'', b'', 1 << 30)"
    assert_outlives_two_timeouts(daemon("import hashlib\n" + pin + READY + work)[1])


def test_a_loop_in_uninterruptible_sleep_is_not_hung(daemon, tmp_path):
    """A parent waits for posix_spawn in the same state as for a disk."""
    os.mkfifo(fifo := tmp_path / "fifo")
    spawn = f"libc.spawn(['/bin/true'], [(os.POSIX_SPAWN_OPEN, 0, '{fifo}', os.O_RDONLY, 0)])"
    try:
        assert_outlives_two_timeouts(daemon("from swarmnet.host.system import libc\n" + READY + spawn)[1])
    finally:
        os.close(os.open(fifo, os.O_RDWR))


def test_a_stall_of_the_whole_process_lengthens_the_timeout_for_a_while(daemon):
    process, messages = daemon(READY + "serve()")
    assert ALIVE in messages
    assert ALIVE in messages
    process.send_signal(signal.SIGSTOP)
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0.5)
    process.send_signal(signal.SIGCONT)
    assert SLOW in messages
    assert ALIVE in messages


def test_a_busy_start_extends_the_start_timeout(daemon):
    assert next(daemon("while True: pass")[1]) == "EXTEND_TIMEOUT_USEC=3000000"


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"SWARMNET_WATCHDOG": "1"}, "WATCHDOG_USEC=30000000\nWATCHDOG=1"),
        ({"SWARMNET_WATCHDOG": "1", "WATCHDOG_USEC": str(2**64 - 1)}, "STOPPING=1"),
        ({"WATCHDOG_USEC": "1000000", "WATCHDOG_PID": "1"}, "STOPPING=1"),
    ],
)
def test_the_unit_decides_whether_the_watchdog_is_armed(daemon, variables, expected):
    process, messages = daemon(READY + "notify('STOPPING=1'); os.system('env')", **variables)
    assert "READY=1" in messages
    assert next(messages) == expected
    assert b"WATCHDOG" not in process.stdout.read()
