"""Tests that missing programs are distinguished from missing kernel features."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.support.timeouts import SCALE

from swarmnet.cli.doctor import host_checks, programs
from swarmnet.cli.lab.demo import commands
from swarmnet.cli.lab.demo.screen import Screen
from swarmnet.cli.lab.demo.stage import CheckFailed, Stage
from swarmnet.core.errors import NotSupportedHere


def install(folder: Path, monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    """Set PATH to a directory with stubs of only these programs."""
    for name in names:
        (folder / name).write_text("#!/bin/sh\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder))


def test_missing_program_is_not_blamed_on_the_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, monkeypatch, "unshare", "nsenter")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(host_checks, "_ENGINES", (str(tmp_path / "docker.sock"),))
    monkeypatch.setattr("swarmnet.host.system.tini.find_program", str)
    findings = {each.subject: each for each in host_checks.host_findings(str(tmp_path), str(tmp_path))}

    assert findings["programs"].fix == "apt-get install iproute2"
    assert "not installed: ip, tc" in findings["programs"].message
    assert findings["init"].fix == "apt-get install tini"
    assert "kernel" not in findings
    with pytest.raises(NotSupportedHere, match="not installed: ip, tc"):
        programs.require()


@pytest.mark.parametrize(
    ("there", "taken", "fix"),
    [
        ((), "", "apt-get install iptables"),
        (("nft",), "", "apt-get install iptables; or modprobe nf_tables"),
        (("nft", "iptables"), "", "modprobe -a nf_tables ip_tables iptable_filter"),
        (("nft", "iptables"), "iptables", ""),
        (("nft",), "nft", ""),
    ],
)
def test_firewall_check_needs_a_tool_whose_rules_the_kernel_accepts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, there: Sequence[str], taken: str, fix: str
) -> None:
    install(tmp_path, monkeypatch, *there)
    assert host_checks._firewall(lambda argv: argv.split()[0] == taken).fix == fix


def test_demo_requires_iptables_under_user_mode_linux(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(tmp_path, monkeypatch, *programs.PACKAGES, "nft", "linux.uml", "modprobe")
    monkeypatch.setattr("swarmnet.cli.lab.kernel.SYSTEM_PATH", ())
    monkeypatch.setattr("swarmnet.cli.lab.runner.with_logs", lambda *_: pytest.fail("started all the same"))
    with pytest.raises(NotSupportedHere, match="iptables") as refused:
        commands.demo.main(["--kernel", "uml"], standalone_mode=False)
    assert refused.value.hint == "apt-get install iptables"


def test_demo_shows_the_output_of_a_timed_out_command(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def run(_host: str, argv: Sequence[str], **_: Any) -> subprocess.CompletedProcess[str]:
        raise subprocess.TimeoutExpired(
            argv, 300, output=b"0/3: pending\n", stderr=b"no firewall took the rules\n"
        )

    stage = Stage(cast("Any", SimpleNamespace(run=run)), Screen(1))
    with pytest.raises(
        CheckFailed, match=f"`swarmnet service create` on m1 did not end within {SCALE * 300} s"
    ):
        stage.show("swarmnet service create")
    assert "no firewall took the rules" in capsys.readouterr().out
