"""Building without a C compiler produces a pure-Python wheel and prints a notice."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("compiler", "why"),
    [("no-such-compiler", "there is no C compiler 'no-such-compiler'"), ("false", "false cannot compile")],
)
def test_without_a_compiler_the_wheel_has_the_sources(tmp_path: Path, compiler: str, why: str) -> None:
    uv = Path(sys.executable).with_name("uv")
    environment = {name: value for name, value in os.environ.items() if name != "HATCH_BUILD_NO_HOOKS"}

    built = subprocess.run(
        [uv, "build", "--wheel", "--out-dir", tmp_path, ROOT],
        env={**environment, "CC": compiler},
        capture_output=True,
        text=True,
        check=False,
    )

    assert built.returncode == 0, built.stderr
    assert [each.name.split("-", 2)[2] for each in tmp_path.glob("*.whl")] == ["py3-none-any.whl"]
    (notice,) = [line for line in built.stderr.splitlines() if "compiled parts" in line]
    assert notice.startswith("swarmnet: without its compiled parts")
    assert why in notice
