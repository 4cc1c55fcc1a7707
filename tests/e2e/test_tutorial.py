"""What the documentation tells people to type, typed as it stands."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.labs import SWARMNET, run_dir, running
from tests.e2e.typed import retire_soon

from swarmnet.cli.lab.instance import HOSTS, Lab

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.kernel
_RETIRE_SOON: Final = f"""
{sys.executable} -c 'from tests.e2e.typed import retire_soon; retire_soon("{HOSTS}/m1/run")'
"""


def test_the_tutorials_commands_work_in_the_lab_that_it_begins_with() -> None:
    text = (ROOT / "docs/tutorial.md").read_text()
    options = re.findall(r"swarmnet lab shell (.*)", text)[0].split()
    commands = re.findall(r"^    lab# (.*)$", text, re.MULTILINE)
    assert len(commands) > 10
    argv = [SWARMNET, "lab", "run", "--kernel", "host", *options, "--", "sh", "-exc"]
    script = _RETIRE_SOON + "\n".join(commands)
    ran = subprocess.run(
        [*argv, script], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    assert ran.returncode == 0, ran.stdout


def test_the_readmes_first_session_makes_a_swarm_of_bare_hosts(tmp_path: Path) -> None:
    text = (ROOT / "README.md").read_text().partition("## Quick start")[2]
    session, refusal = re.findall(r"(?:^    .*\n)+", text, re.MULTILINE)[:2]
    init, join, *commands = re.sub(r"^    ", "", session, flags=re.MULTILINE).splitlines()
    with running(tmp_path, "--no-join", "--managers", "1", "--workers", "2") as lab:
        printed = re.findall(r"^    (swarmnet swarm join .*)", typed(lab, "m1", init), re.MULTILINE)[0]
        assert len(printed.split()) == len(join.partition("#")[0].split())
        for worker in ("w1", "w2"):
            typed(lab, worker, printed)
        retire_soon(run_dir(lab, "m1"))
        typed(lab, "m1", "\n".join(commands))
        command, *told = re.sub(r"^    (\$ )?", "", refusal, flags=re.MULTILINE).splitlines()
        assert typed(lab, "m1", f"{command} || true").splitlines() == told


def typed(lab: Lab, host: str, commands: str) -> str:
    """What they print on the host, where none may fail."""
    ran = lab.run(host, ["sh", "-ec", f"exec 2>&1\n{commands}"], timeout_s=250)
    assert ran.returncode == 0, ran.stdout
    return ran.stdout
