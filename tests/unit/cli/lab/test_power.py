"""A lab's shutdown must follow the shipped systemd units."""

import re
from pathlib import Path

from swarmnet.cli.commands.systemd import units
from swarmnet.cli.lab import power


def setting(unit, name):
    text = (Path(units.__file__).with_name("system") / f"swarmnet-{unit}.service").read_text()
    return " ".join(re.findall(f"^{name}=(.*)", text, re.MULTILINE))


def test_shutdown_has_the_steps_and_timeouts_of_the_units():
    assert setting("shutdown", "ExecStop").endswith("swarmnet-worker $SWARMNET_WORKER_OPTIONS --stop-tasks")
    assert "docker.service" in setting("worker", "Before")
    for kind, timeout_s in power.STOP_TIMEOUTS_S.items():
        assert f"swarmnet-{kind}.service" in setting("shutdown", "After")
        assert "swarmnet" not in setting(kind, "(?:After|Before|ExecStop|ExecStopPost)")
        assert float(setting(kind, "TimeoutStopSec")) == timeout_s
