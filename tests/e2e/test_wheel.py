"""The wheel's build says what it does, and needs no C compiler."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BUILD = (Path(sys.executable).with_name("uv"), "build", "--wheel", ROOT, "--out-dir")
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "HATCH_BUILD_NO_HOOKS"}


def build_pure_wheel(folder: Path, *options: str, **variables: str) -> str:
    """Build without a terminal, check that nothing was compiled, and return the build's output."""
    built = subprocess.run(
        [*BUILD, folder, *options],
        env=ENVIRONMENT | variables,
        start_new_session=True,
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stderr
    assert [each.name.split("-", 2)[2] for each in folder.glob("*.whl")] == ["py3-none-any.whl"]
    return built.stderr


@pytest.mark.parametrize(
    ("compiler", "why"),
    [("no-such-compiler", "there is no C compiler 'no-such-compiler'"), ("false", "false cannot compile")],
)
def test_without_a_compiler_the_wheel_has_the_sources(tmp_path: Path, compiler: str, why: str) -> None:
    output = build_pure_wheel(tmp_path, CC=compiler)

    (notice,) = [line for line in output.splitlines() if line.startswith("swarmnet:")]
    assert notice.startswith("swarmnet: without its compiled parts")
    assert why in notice


def test_api_guides_install_needs_neither_compiler_nor_mypyc(tmp_path: Path) -> None:
    ((name, value),) = re.findall(r"(\w+)=(\w+) pip install", (ROOT / "docs/api.md").read_text())
    (no_mypy := tmp_path / "constraints.txt").write_text("mypy<0")

    output = build_pure_wheel(tmp_path, f"--build-constraints={no_mypy}", CC="false", **{name: value})

    assert "swarmnet:" not in output


def test_terminal_shows_compiling_although_the_installer_hides_the_output(tmp_path: Path) -> None:
    ours, theirs = os.openpty()
    build = subprocess.Popen(
        ["setsid", "--ctty", *BUILD, tmp_path, "--quiet"],
        env=ENVIRONMENT | {"CC": "true", "TMPDIR": str(tmp_path)},
        stdin=theirs,
    )
    os.close(theirs)
    with build, os.fdopen(ours) as terminal:
        try:
            notice = next(line for line in terminal if line.strip())
        finally:
            with suppress(ProcessLookupError):
                os.killpg(build.pid, signal.SIGKILL)

    assert notice.startswith("swarmnet: compiling")
    assert "HATCH_BUILD_NO_HOOKS=1" in notice
