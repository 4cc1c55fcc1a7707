"""The systemd units: what they do is tried by packaging/try-units."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from swarmnet.core.orchestrator.privileges import DEFAULT_CAPABILITIES, MORE_CAPABILITIES

UNITS = Path(__file__).parents[3] / "packaging/systemd"
DAEMONS = [unit for unit in sorted(UNITS.glob("*.service")) if "Type=oneshot" not in unit.read_text()]


@pytest.mark.parametrize("unit", DAEMONS, ids=lambda path: path.stem)
def test_a_daemon_starts_again_however_it_ended_and_for_as_long_as_it_takes(unit: Path) -> None:
    lines = unit.read_text().splitlines()
    assert "Restart=always" in lines, "a process that SIGHUP ends has not failed, for systemd"
    assert "StartLimitIntervalSec=0" in lines


def test_a_worker_has_what_its_tasks_may_ask_for() -> None:
    unit = (UNITS / "swarmnet-worker.service").read_text()
    named = " ".join(re.findall(r"^CapabilityBoundingSet=(.*)", unit, re.MULTILINE)).split()
    assert {f"CAP_{each}" for each in DEFAULT_CAPABILITIES | MORE_CAPABILITIES} <= set(named)


def test_a_worker_has_no_filter_that_its_tasks_would_inherit() -> None:
    unit = (UNITS / "swarmnet-worker.service").read_text()
    assert not re.search(r"^(SystemCall\w+|Restrict\w+|LockPersonality|MemoryDeny\w+)=", unit, re.MULTILINE)
