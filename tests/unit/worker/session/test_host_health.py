"""The host health report, parsed from procfs."""

import os
from pathlib import Path

from swarmnet.api.v1 import health_pb2 as health
from swarmnet.core.text.timestamps import seconds
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.worker.session.host_health import read_health, read_host_use


def test_cpus_that_wait_for_a_disk_are_idle_and_guests_are_not_counted_twice(tmp_path: Path) -> None:
    per_s = os.sysconf("SC_CLK_TCK")
    ticks = [each * per_s for each in (1, 2, 4, 100, 50, 8, 16, 32, 1, 2)]
    (tmp_path / "stat").write_text(f"cpu  {' '.join(map(str, ticks))}\ncpu0 1 1 1 1 1 1 1 1 1 1\nbtime 7\n")
    (tmp_path / "meminfo").write_text(
        "MemTotal:  8000 kB\nMemFree:  100 kB\nMemAvailable:  6000 kB\nHugePages_Total:  0\n"
    )
    use = read_host_use(tmp_path)
    assert (seconds(use.busy), seconds(use.idle)) == (63, 150)
    assert (use.memory_bytes, use.memory_total_bytes) == (2000 * 1024, 8000 * 1024)


async def test_report_includes_memory_cpu_and_disk_use(tmp_path: Path) -> None:
    report: health.NodeHealth = await read_health(tmp_path, [], DiskThread(tmp_path))
    assert 0 < report.use.memory_bytes < report.use.memory_total_bytes
    assert report.use.busy.seconds > 0
    assert 0 < report.disk.free_bytes < report.disk.total_bytes
