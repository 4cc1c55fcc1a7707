"""Extraction of the daemons' log lines around a failure, with times relative to the start of the run."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Final

_LINE: Final = re.compile(r"timestamp=(\S+) level=\w+ (.*)")
_ROUTINE_EVENTS: Final = ("data path programmed", "task changed", "data key", "firewall rules reinstalled")
"""Frequent log events that do not help to explain a failure."""
_TAIL_BYTES: Final = 1 << 18
_MAX_LINE_LENGTH: Final = 200


def read_log_lines(
    folder: Path, hosts: Iterable[str], begun: float, since_s: float
) -> Iterator[tuple[float, str]]:
    """Yield (seconds into the run, text) for the hosts' log lines from `since_s` on.

    `begun` is the start of the run in Unix time. Lines from a host with a stepped clock are missed or
    misplaced.
    """
    for host in hosts:
        file = folder / f"{host}.log"
        if not file.exists():
            continue
        with file.open("rb") as log:
            log.seek(max(0, file.stat().st_size - _TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
        for line in lines:
            if (match := _LINE.match(line)) and not any(each in line for each in _ROUTINE_EVENTS):
                at_s = datetime.fromisoformat(match[1]).timestamp() - begun
                if at_s >= since_s:
                    yield at_s, f"{host}: {match[2][:_MAX_LINE_LENGTH]}"
