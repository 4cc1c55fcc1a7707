"""What the daemons themselves said around a fault, told by the run's clock."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Final

_LINE: Final = re.compile(r"timestamp=(\S+) level=\w+ (.*)")
_DAILY: Final = ("data path programmed", "task changed", "data key", "firewall rules reinstalled")
"""Events that are told all the time, and explain nothing."""
_TAIL_BYTES: Final = 1 << 18
_LONGEST: Final = 200


def said(folder: Path, hosts: Iterable[str], begun: float, since_s: float) -> Iterator[tuple[float, str]]:
    """(Second of the run, words), of the hosts' daemons from `since_s` on. The run began at `begun`, s since
    1970. One whose clock was stepped seems to speak at another time: it is not heard, or too early."""
    for host in hosts:
        file = folder / f"{host}.log"
        if not file.exists():
            continue
        with file.open("rb") as log:
            log.seek(max(0, file.stat().st_size - _TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
        for line in lines:
            if (match := _LINE.match(line)) and not any(each in line for each in _DAILY):
                at_s = datetime.fromisoformat(match[1]).timestamp() - begun
                if at_s >= since_s:
                    yield at_s, f"{host}: {match[2][:_LONGEST]}"
