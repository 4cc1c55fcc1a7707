"""A stalled disk costs its callers one wait, and a busy or paused host does not count as stalled."""

import os
import threading
from types import SimpleNamespace

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.daemon.metrics import expose
from swarmnet.host.system import stalls


@pytest.mark.parametrize(
    ("state", "writes", "gaps_s", "is_stalled"),
    [
        pytest.param("D", 0, [0.5] * 20, True, id="stalled disk"),
        pytest.param("D", 1, [0.5] * 120, False, id="busy disk"),
        pytest.param("D", 1, [0.5] * 250, True, id="crawling disk"),
        pytest.param("R", 0, [0.5] * 250, False, id="busy CPU"),
        pytest.param("D", 0, [0.5, 600], False, id="paused process"),
    ],
)
def test_only_time_without_progress_counts(tmp_path, monkeypatch, *, state, writes, gaps_s, is_stalled):
    now = 0.0
    monkeypatch.setattr(stalls, "_PROC", tmp_path)
    monkeypatch.setattr(stalls, "time", SimpleNamespace(monotonic=lambda: now))
    (tmp_path / "7").mkdir()
    (tmp_path / "7/status").write_text(f"State:\t{state}\nvoluntary_ctxt_switches:\t3\n")
    clock = stalls.StallClock(7)
    clock.device = os.makedev(8, 1)
    for count, gap_s in enumerate(gaps_s):
        now += gap_s
        (tmp_path / "diskstats").write_text(f"8 0 sda 0 0 0 0 {count}\n8 1 sda1 0 0 0 0 {count * writes}\n")
        clock.sample()
    assert (clock.stuck_s >= 10) == is_stalled


async def test_calls_behind_a_stalled_one_fail_without_running(tmp_path, monkeypatch):
    monkeypatch.setattr(stalls, "SAMPLE_S", 0.01)
    thread, thaw, ran = DiskThread(tmp_path, 0.02), threading.Event(), threading.Event()
    for function in (lambda: thaw.wait(TIMEOUT_S), ran.set):
        with pytest.raises(stalls.Stalled):
            await thread.run(function)
    thaw.set()
    assert not ran.is_set()


def test_metrics_are_served_without_the_disk(tmp_path):
    text = expose(SimpleNamespace(families=list), tmp_path / "gone")
    assert b"process_cpu_seconds" in text
    assert b"swarmnet_disk_free_bytes" not in text
