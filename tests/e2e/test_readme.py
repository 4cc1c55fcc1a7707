"""Run the commands of the README verbatim. tests/install/try-guides runs those of the tutorial."""

import re
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.cli import shorten_retire_grace
from tests.e2e.labs import run_dir
from tests.support import registries

from swarmnet.lab import Lab, running

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.kernel


def test_readme_quick_start_creates_swarm_from_bare_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = (ROOT / "README.md").read_text().partition("## Quick start")[2]
    session, refusal = re.findall(r"(?:^    .*\n)+", text, re.MULTILINE)[:2]
    init, join, *commands = re.sub(r"^    ", "", session, flags=re.MULTILINE).splitlines()
    mirror = registries.use_lab_mirror(monkeypatch)
    registries.add_web_server(tmp_path / "registry")
    with (
        running(managers=1, workers=1, with_worker=True, join=False, logs=tmp_path) as lab,
        registries.serving(tmp_path / "registry", mirror, partial(lab.popen, "m1")),
    ):
        printed = re.findall(r"^    (swarmnet swarm join .*)", run_script(lab, "m1", init), re.MULTILINE)[0]
        assert len(printed.split()) == len(join.partition("#")[0].split())
        run_script(lab, "w1", printed)
        shorten_retire_grace(run_dir(lab, "m1"))
        run_script(lab, "m1", "\n".join(commands))
        command, *expected = re.sub(r"^    (\$ )?", "", refusal, flags=re.MULTILINE).splitlines()
        assert run_script(lab, "m1", f"{command} || true").splitlines() == expected


def run_script(lab: Lab, host: str, commands: str) -> str:
    """Run shell commands on `host`, assert that all succeed, and return their output."""
    ran = lab.run(host, ["sh", "-ec", f"exec 2>&1\n{commands}"], timeout_s=250)
    assert ran.returncode == 0, ran.stdout
    return ran.stdout
