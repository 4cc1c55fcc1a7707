"""A program that is not installed is told from a kernel that lacks something, and what failed says why."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from swarmnet.cli.doctor import host_checks, programs
from swarmnet.cli.lab.demo import commands
from swarmnet.cli.lab.demo.screen import Screen
from swarmnet.cli.lab.demo.stage import Miss, Stage
from swarmnet.core.errors import NotSupportedHere


def install(folder: Path, monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    """A host that has these programs and no other."""
    for name in names:
        (folder / name).write_text("#!/bin/sh\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder))


def test_a_missing_program_is_no_fault_of_the_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, monkeypatch, "unshare", "nsenter")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(host_checks, "_ENGINES", (str(tmp_path / "docker.sock"),))
    findings = {each.subject: each for each in host_checks.host_findings(str(tmp_path), str(tmp_path))}

    assert findings["programs"].fix == "apt-get install iproute2"
    assert "not installed: ip, tc" in findings["programs"].message
    assert "kernel" not in findings
    with pytest.raises(NotSupportedHere, match="not installed here: ip, tc"):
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
def test_a_firewall_is_one_whose_rules_the_kernel_takes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, there: Sequence[str], taken: str, fix: str
) -> None:
    install(tmp_path, monkeypatch, *there)
    assert host_checks._firewall(lambda argv: argv.split()[0] == taken).fix == fix


def test_the_demo_asks_for_iptables_where_user_mode_linux_needs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(tmp_path, monkeypatch, *programs.PACKAGES, "nft", "linux.uml")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr("swarmnet.cli.lab.runner.with_logs", lambda *_: pytest.fail("started all the same"))
    with pytest.raises(NotSupportedHere, match="iptables") as refused:
        commands.demo.main(["--kernel", "uml"], standalone_mode=False)
    assert refused.value.hint == "apt-get install iptables"


def test_the_demo_shows_what_a_command_said_that_did_not_end(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def run(_host: str, argv: Sequence[str], **_: Any) -> subprocess.CompletedProcess[str]:
        raise subprocess.TimeoutExpired(
            argv, 300, output=b"0/3: pending\n", stderr=b"no firewall took the rules\n"
        )

    stage = Stage(cast("Any", SimpleNamespace(run=run)), Screen(1))
    with pytest.raises(Miss, match="`swarmnet service create` on m1 did not end within 300 s"):
        stage.show("swarmnet service create")
    assert "no firewall took the rules" in capsys.readouterr().out
