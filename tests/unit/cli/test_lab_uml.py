"""The end of a user-mode-linux kernel, seen from outside."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmnet.cli.lab import uml
from swarmnet.core.errors import Internal


def test_a_kernel_that_loops_while_it_switches_off_is_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uml, "_LOOK_S", 0.01)
    monkeypatch.setattr(uml, "_SWITCH_OFF_S", 0.01)
    status = tmp_path / "status"
    (tmp_path / "console").touch()
    looping = ["sh", "-c", f"echo $$ > {tmp_path}/pid; echo 3 > {status}; exec sleep infinity"]
    assert uml._boot(looping, [], lambda: uml._is_over(tmp_path)) == -9
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


def test_one_that_panics_is_ended_and_its_words_are_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def panicking(folder: Path, memory: str, console: int, browsers: int) -> list[str]:
        return ["bash", "-c", f"echo 'Kernel panic - not syncing: no init' >&{console}; exec sleep infinity"]

    monkeypatch.setattr(uml, "_LOOK_S", 0.01)
    monkeypatch.setattr(uml, "_SWITCH_OFF_S", 0.01)
    monkeypatch.setattr(uml, "_command", panicking)
    with pytest.raises(Internal, match="before the command did: Kernel panic - not syncing: no init"):
        uml.run(["true"])


def test_one_that_ends_by_itself_says_how() -> None:
    assert uml._boot(["sh", "-c", "exit 5"], [], lambda: False) == 5


def test_it_is_preferred_to_other_sessions_and_the_callers_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uml, "_LOOK_S", 0.01)
    own = Path("/proc/self/autogroup")  # a kernel may have no such groups
    before = own.read_text() if own.exists() else ""
    session = "setsid timeout 60 sh -c"
    preferred = "while [ -e /proc/self/autogroup ] && ! grep -q 'nice -20' /proc/self/autogroup; do :; done"
    assert uml._boot(["sh", "-c", f'{session} "{preferred}"; exit 5'], [], lambda: False) == 5
    assert (own.read_text() if own.exists() else "") == before
