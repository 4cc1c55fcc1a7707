"""Sysctls that appear when a kernel module is loaded."""

from functools import partial
from pathlib import Path

import pytest

from swarmnet.worker.network import settings


@pytest.mark.parametrize("first_call", ["apply", "settings"], ids=["new network", "adopted network"])
def test_only_a_later_change_is_a_repair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_call: str
) -> None:
    monkeypatch.setattr(settings, "_SYSCTL", tmp_path)
    sysctls = settings.ModuleSysctls({"late": 0})
    getattr(sysctls, first_call)("sn-a")
    for repairs in ([], ["net.late"]):
        (tmp_path / "late").write_text("1")
        assert settings.restore(partial(sysctls.settings, "sn-a")) == (repairs, [])
        assert (tmp_path / "late").read_text() == "0"
