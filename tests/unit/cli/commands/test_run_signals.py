"""What `swarmnet run` does with signals that do not end its command."""

import queue
import signal
import subprocess
import sys
import threading

import grpc
import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import local_pb2 as local

pytestmark = pytest.mark.slow


@pytest.fixture
def started(host, request):
    """Yield a fake worker, and a `run` under nohup whose command never ends."""
    worker, over = host.worker(), threading.Event()

    def events():
        yield local.AttachEvent(output=b"up\n")
        over.wait()

    worker.pieces = events()
    grace = f"--stop-grace-period={getattr(request, 'param', '1h')}"
    argv = ["nohup", sys.executable, "-m", "swarmnet.cli", "run", "--network", "net", grace, "host"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        try:
            assert run.stdout.readline() == b"up\n"
            yield worker, run
        finally:
            over.set()
            run.kill()


def test_third_interrupt_ends_run_and_an_ignored_signal_is_not_forwarded(started):
    worker, run = started
    received = queue.Queue()
    worker.answers["Signal"] = [lambda request: received.put(request.signal) or local.SignalResponse()]
    run.send_signal(signal.SIGHUP)
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGUSR1):
        run.send_signal(number)
        assert received.get(timeout=TIMEOUT_S) == number
    run.terminate()
    assert run.wait(TIMEOUT_S) == -signal.SIGTERM


@pytest.mark.parametrize("started", ["1s"], indirect=True)
def test_one_sigterm_ends_run_after_the_grace_period(started):
    worker, run = started
    worker.answers["Signal"] = [local.SignalResponse()]
    run.terminate()
    assert run.wait(TIMEOUT_S) == -signal.SIGTERM
    assert b"still runs 1 s after SIGTERM" in run.stderr.read()


def test_signal_ends_run_if_the_worker_cannot_forward_it(started):
    worker, run = started
    worker.answers["Signal"] = [grpc.StatusCode.INTERNAL]
    run.terminate()
    assert run.wait(TIMEOUT_S) == -signal.SIGTERM
    assert b"SIGTERM was not forwarded: " in run.stderr.read()
