"""Static checks of the systemd units. tests/install/try-units runs them."""

import re
import subprocess
from pathlib import Path

import pytest

from swarmnet.core.orchestrator.privileges import DEFAULT_CAPABILITIES, OPTIONAL_CAPABILITIES

UNITS = Path(__file__).parents[3] / "packaging/systemd"
DAEMONS = [unit for unit in sorted(UNITS.glob("*.service")) if "Type=oneshot" not in unit.read_text()]


@pytest.mark.parametrize("unit", DAEMONS, ids=lambda path: path.stem)
def test_daemons_always_restart_without_a_start_limit(unit: Path) -> None:
    lines = unit.read_text().splitlines()
    assert "Restart=always" in lines, "systemd treats death by SIGHUP as a clean exit"
    assert "StartLimitIntervalSec=0" in lines


def test_worker_has_every_capability_that_tasks_may_request() -> None:
    unit = (UNITS / "swarmnet-worker.service").read_text()
    named = " ".join(re.findall(r"^CapabilityBoundingSet=(.*)", unit, re.MULTILINE)).split()
    assert {f"CAP_{each}" for each in DEFAULT_CAPABILITIES | OPTIONAL_CAPABILITIES} <= set(named)


@pytest.mark.parametrize(
    ("options", "loads"),
    [
        ("", False),
        ("--no-esp-offload", False),
        ("--label a=--esp-offload", False),
        ("--esp-offload --no-esp-offload", False),
        ("--esp-offload", True),
        ("--label a=b --esp-offload", True),
    ],
)
def test_worker_unit_loads_the_offload_module_only_when_asked(options: str, loads: bool) -> None:
    unit = (UNITS / "swarmnet-worker.service").read_text()
    (script,) = re.findall(r"^ExecStartPre=.*?'(.*esp4_offload.*)'$", unit, re.MULTILINE)
    script = script.replace("$$", "$").replace("/sbin/modprobe", "echo")
    output = subprocess.check_output(["/bin/sh", "-c", script], env={"SWARMNET_WORKER_OPTIONS": options})
    assert (b"esp4_offload" in output) == loads


def test_worker_has_no_seccomp_filter_that_tasks_would_inherit() -> None:
    unit = (UNITS / "swarmnet-worker.service").read_text()
    assert not re.search(r"^(SystemCall\w+|Restrict\w+|LockPersonality|MemoryDeny\w+)=", unit, re.MULTILINE)
