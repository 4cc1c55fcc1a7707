"""The demo's pinger counts lost pings, and does not take a stall for loss."""

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo import pinger
from swarmnet.cli.lab.demo.pinger import Pinger
from swarmnet.cli.lab.demo.wire import in_namespace

pytestmark = pytest.mark.root


@pytest.fixture
def namespace() -> Iterator[str]:
    """Return the path of a new network namespace whose loopback interface is up."""
    argv = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"up\n"
        yield f"/proc/{holder.pid}/ns/net"


def test_stall_causes_no_burst_and_no_loss(namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stalled_s = 0
    monkeypatch.setattr(pinger, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + stalled_s))
    with Pinger(namespace, "127.0.0.1", 200) as pings:
        eventually(lambda: pings.answered)
        stalled_s, before = 3600, pings.sent
        eventually(lambda: pings.sent > before + 50)
    assert pings.sent < 200 * stalled_s
    assert pings.lost == 0


def test_unanswered_pings_are_lost(namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pinger, "_LAST_POLLS", 1)
    in_namespace(namespace, lambda: Path("/proc/sys/net/ipv4/icmp_echo_ignore_all").write_text("1"))
    with Pinger(namespace, "127.0.0.1", 200) as pings:
        eventually(lambda: pings.sent)
    assert pings.lost == pings.sent


def test_failure_to_send_is_raised(namespace: str) -> None:
    with pytest.raises(OSError, match="unreachable"), Pinger(namespace, "192.0.2.1", 200) as pings:
        eventually(lambda: not pings._thread.is_alive())
