"""The CPU time of a process and its descendants, sampled from /proc.

rusage omits a lab's daemons: they end with their PID namespace, and nobody waits for them.
"""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class _Process:
    own_ticks: int = 0
    reaped_ticks: int = 0
    children: list[_Process] = field(default_factory=list)

    def ticks(self) -> int:
        # The reaped children may be the ones that were sampled, so adding both could count them twice.
        return self.own_ticks + max(self.reaped_ticks, sum(each.ticks() for each in self.children))


class CpuTime:
    """A lower bound, which comes close if `sample` is called about once a second."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._above_root = _Process()
        self._seen: dict[tuple[int, str], _Process] = {}

    def sample(self, table: ProcessTable) -> None:
        pending = [(self._pid, self._above_root)]
        while pending:
            pid, parent = pending.pop()
            if fields := table.fields.get(pid):
                key = (pid, fields[19])  # with the start time, because PIDs are reused
                if key not in self._seen:
                    self._seen[key] = _Process()
                    parent.children.append(self._seen[key])
                process = self._seen[key]
                process.own_ticks = int(fields[11]) + int(fields[12])
                process.reaped_ticks = int(fields[13]) + int(fields[14])
                pending += ((child, process) for child in table.children[pid])

    def seconds(self) -> float:
        return self._above_root.ticks() / os.sysconf("SC_CLK_TCK")


class ProcessTable:
    """Each process's children, and the fields of its /proc/PID/stat that follow the name."""

    def __init__(self) -> None:
        self.fields = dict(_read_stats())
        self.children: defaultdict[int, list[int]] = defaultdict(list)
        for pid, fields in self.fields.items():
            self.children[int(fields[1])].append(pid)


def _read_stats() -> Iterator[tuple[int, list[str]]]:
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # the process has ended
            yield int(name), Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].decode().split()
