"""The separate virtual environment for docker's SDK and Ansible, which is created on first use."""

import os
import subprocess
from pathlib import Path
from typing import Final

import pytest

_ROOT: Final = Path(__file__).parents[2]
_TOOLS: Final = ".venv/docker-tools"

collect_ignore = [] if "DOCKER_CLIENTS" in os.environ else ["test_with_tasks.py", "test_traefik.py"]
"""Tests that need Traefik or other docker CLI releases, which only `make test-docker-tools` provides."""


@pytest.fixture(scope="session")
def tools() -> Path:
    subprocess.run(["make", "--silent", f"{_TOOLS}/python"], cwd=_ROOT, check=True)
    return _ROOT / _TOOLS / "python"
