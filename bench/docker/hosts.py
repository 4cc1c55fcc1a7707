"""The resource use of a lab host, read from its cgroups, so that it includes all helpers and tasks."""

import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.cli.lab.cgroups import ROOT
from swarmnet.lab import Lab

LAB_NAME_FILE: Final = "lab-name"
"""The file among a lab's logs that names its cgroups."""
_JOIN: Final = 'echo $$ >"$1" && echo $$ >"$2" && shift 2 && exec "$@"'


class Footprint(NamedTuple):
    pss_mib: float
    anonymous_mib: float
    kernel_mib: float
    processes: float
    threads: float


class MeteredHost:
    def __init__(self, lab: Lab, name: str) -> None:
        self.name = name
        self.folder = lab.folder / name
        self.data = self.folder / "data"
        self.data.mkdir(parents=True, mode=0o700)
        self._is_hybrid = not (ROOT / "cgroup.controllers").exists()
        self._unified = ROOT / ("unified" if self._is_hybrid else "") / name
        self._memory = ROOT / ("memory" if self._is_hybrid else "") / name
        if not self._unified.is_dir():
            raise SystemExit("cannot measure a host: mount cgroup v2 writable, alone or beside v1")
        self.make_cgroups()

    def make_cgroups(self) -> None:
        for group in (self._unified, self._memory):
            (group / "daemon").mkdir(exist_ok=True)

    def metered(self, argv: Sequence[str]) -> list[str]:
        """Return a command line that runs `argv` in this host's cgroups."""
        # Through the lab's own mounts, because a host with Docker replaces its /sys/fs/cgroup.
        files = [f"/proc/1/root{group}/daemon/cgroup.procs" for group in (self._unified, self._memory)]
        return ["sh", "-c", _JOIN, "sh", *files, *argv]

    def cpu_s(self) -> float:
        return _sum_field("usage_usec", (self._unified / "cpu.stat").read_text()) / 1e6

    def disk_mib(self) -> float:
        return int(subprocess.check_output(["du", "-skx", self.data]).split()[0]) / 1024

    def pids_of(self, program: str) -> set[str]:
        return {pid for pid, name in self._read_each("comm") if name.strip() == program}

    def footprint(self) -> Footprint:
        maps = "".join(text for _, text in self._read_each("smaps_rollup"))
        threads = [_sum_field("Threads:", text) for _, text in self._read_each("status")]
        if self._is_hybrid:
            kernel = int((self._memory / "memory.kmem.usage_in_bytes").read_text())
        else:
            kernel = _sum_field("kernel", (self._memory / "memory.stat").read_text())
        pss, anonymous = (_sum_field(name, maps) / 1024 for name in ("Pss:", "Pss_Anon:"))
        return Footprint(pss, anonymous, kernel / 2**20, len(threads), sum(threads))

    def _read_each(self, file: str) -> Iterator[tuple[str, str]]:
        """Yield the PID of each of the host's processes, with that file of its /proc directory."""
        pids: set[str] = set()
        for group, _, _ in os.walk(self._unified):
            with suppress(OSError):  # removed meanwhile
                pids.update(Path(group, "cgroup.procs").read_text().split())
        for pid in pids:
            with suppress(FileNotFoundError, ProcessLookupError):
                yield pid, Path("/proc", pid, file).read_text()


def _sum_field(name: str, text: str) -> int:
    return sum(map(int, re.findall(rf"^{name}\s+(\d+)", text, re.MULTILINE)))


def remove_cgroups(lab_name: str) -> None:
    """Remove the cgroups that an ended lab's Docker made in the v1 trees that labs do not manage."""
    for top in ROOT.glob(f"*/{lab_name}"):
        for group, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):
                Path(group).rmdir()
