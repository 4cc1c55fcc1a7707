"""Run every benchmark with `--smoke`, so that a change cannot break one unnoticed."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[2]
FIGURES: Final = {
    "availability": 126,
    "balancer": 3,
    "busy": 11,
    "cli": 7,
    "cluster": 10,
    "cni": 4,
    "datapath": 7,
    "dns": 14,
    "docker": 67,
    "docker_api": 1,
    "gossip": 25,
    "idle_connections": 1,
    "idle_worker": 4,
    "keys": 6,
    "kvstore": 12,
    "lanes": 4,
    "logs": 6,
    "loops": 6,
    "overlays": 8,
    "policy": 10,
    "port_forward": 4,
    "probes": 2,
    "raft": 17,
    "scale": 15,
    "size": 20,
}
"""The number of figures that each benchmark prints in a smoke run."""
PUBLIC_NAMES: Final = {"docker_api": "docker-api"}
"""The `bench` field of the output, where it differs from the module's name."""
MARKS: Final = {
    "availability": pytest.mark.timeout(1200),
    "busy": pytest.mark.timeout(900),
    "datapath": pytest.mark.kernel,
    "docker": pytest.mark.timeout(1200),
    "lanes": pytest.mark.timeout(1200),
    "overlays": pytest.mark.timeout(1200),
    "port_forward": pytest.mark.timeout(900),  # it may build the images first
}  # qemu emulates the CPU


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in FIGURES])
def test_smoke_run_prints_all_figures_and_judges_none(name: str) -> None:
    command = [sys.executable, "-m", f"bench.{name}", "--smoke"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()  # if the test timed out
    assert process.returncode == 0, output
    figures = [json.loads(each) for each in output.splitlines()]
    assert len(figures) == FIGURES[name], output
    assert {(each["bench"], each["ok"]) for each in figures} == {(PUBLIC_NAMES.get(name, name), None)}


def test_every_benchmark_has_a_smoke_run() -> None:
    benchmarks = {path.parent.name for path in (ROOT / "bench").glob("*/__main__.py")}
    assert {path.stem for path in (ROOT / "bench").glob("*.py")} == {"report", "previous_release"}
    assert benchmarks == set(FIGURES)
    listed = re.findall(r"^  bench-(\S+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {each.replace("-", "_") for each in listed} == benchmarks
