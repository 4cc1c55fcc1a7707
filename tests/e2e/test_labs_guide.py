"""Run the pytest example of docs/labs.md."""

import re
import subprocess
import sys
from pathlib import Path

PAGE = (Path(__file__).parents[2] / "docs/labs.md").read_text()


def test_pytest_example_passes(tmp_path):
    (example,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (tmp_path / "test_swarm.py").write_text(example)
    argv = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'tmp'}", "test_swarm.py"]
    ran = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in ran.stdout, ran.stdout + ran.stderr
