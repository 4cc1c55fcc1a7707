"""Tests of how a user-mode-linux kernel is ended and prioritized."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmnet.cli.lab import uml
from swarmnet.core.errors import Internal


def test_kernel_that_hangs_at_power_off_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uml, "_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(uml, "_SWITCH_OFF_S", 0.01)
    status = tmp_path / "status"
    (tmp_path / "console").touch()
    looping = ["sh", "-c", f"echo $$ > {tmp_path}/pid; echo 3 > {status}; exec sleep infinity"]
    assert uml._boot(looping, [], lambda: uml._is_over(tmp_path)) == -9
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


def test_panicked_kernel_is_killed_and_its_message_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def panicking(folder: Path, memory: str, console: int, browsers: int) -> list[str]:
        return ["bash", "-c", f"echo 'Kernel panic - not syncing: no init' >&{console}; exec sleep infinity"]

    monkeypatch.setattr(uml, "_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(uml, "_SWITCH_OFF_S", 0.01)
    monkeypatch.setattr(uml, "_command", panicking)
    with pytest.raises(Internal, match="before the command finished: Kernel panic - not syncing: no init"):
        uml.run(["true"])


def test_kernel_exit_status_is_returned() -> None:
    assert uml._boot(["sh", "-c", "exit 5"], [], lambda: False) == 5


def test_only_the_kernels_autogroup_is_boosted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uml, "_POLL_INTERVAL_S", 0.01)
    own = Path("/proc/self/autogroup")  # a kernel may lack autogroups
    before = own.read_text() if own.exists() else ""
    session = "setsid timeout 60 sh -c"
    preferred = "while [ -e /proc/self/autogroup ] && ! grep -q 'nice -20' /proc/self/autogroup; do :; done"
    assert uml._boot(["sh", "-c", f'{session} "{preferred}"; exit 5'], [], lambda: False) == 5
    assert (own.read_text() if own.exists() else "") == before
