"""A short fixed plan on etcd. `make explore-store` is the long run."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PLAN = Path(__file__).with_name("nightly.txt")


@pytest.mark.explore
@pytest.mark.timeout(3600)
def test_applications_survive_faults_of_hosts_and_of_the_store(tmp_path: Path) -> None:
    argv = [sys.executable, "-m", "tests.faults.store.run", f"--replay={PLAN}", f"--logs={tmp_path}"]
    done = subprocess.run(
        argv, cwd=PLAN.parents[3], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert not done.returncode, done.stdout + done.stderr
    counts = json.loads(done.stdout.splitlines()[-1])
    assert counts["steps"] == len(PLAN.read_text().splitlines())
    assert counts["probes"]
    assert counts["ESP packets"]
