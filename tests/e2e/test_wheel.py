"""The wheel's build says what it does, and needs no C compiler."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from zipfile import ZipFile

import pytest

ROOT = Path(__file__).parents[2]
BUILD = (Path(sys.executable).with_name("uv"), "build", "--wheel", "--out-dir")
PAGE = "swarmnet/cli/dashboard/page/page.js"
PREACT = "swarmnet/cli/dashboard/libraries/preact.js"
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "HATCH_BUILD_NO_HOOKS"}


def build_pure_wheel(folder: Path, *options: str, root: Path = ROOT, **variables: str) -> str:
    """Build without a terminal, check that nothing was compiled, and return the build's output."""
    built = subprocess.run(
        [*BUILD, folder, root, *options],
        env=ENVIRONMENT | variables,
        start_new_session=True,
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stderr
    assert [each.name.split("-", 2)[2] for each in folder.glob("*.whl")] == ["py3-none-any.whl"]
    return built.stderr


def files_of_wheel(folder: Path) -> set[str]:
    with ZipFile(next(folder.glob("*.whl"))) as wheel:
        return set(wheel.namelist())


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
    assert PREACT in files_of_wheel(tmp_path)


def test_failed_download_leaves_out_only_the_dashboards_libraries(tmp_path: Path) -> None:
    sources = tmp_path / "sources"
    for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
        if not name.startswith(("bench/", "docs/", "tests/")):
            (sources / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, sources / name, follow_symlinks=False)

    output = build_pure_wheel(tmp_path, root=sources, HATCH_BUILD_NO_HOOKS="1", NPM_CONFIG_REGISTRY="mirror")

    assert "swarmnet: without the dashboard: npm's registry is not an HTTP URL" in output
    assert files_of_wheel(tmp_path) & {PREACT, PAGE} == {PAGE}


def test_terminal_shows_compiling_although_the_installer_hides_the_output(tmp_path: Path) -> None:
    ours, theirs = os.openpty()
    build = subprocess.Popen(
        ["setsid", "--ctty", *BUILD, tmp_path, ROOT, "--quiet"],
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
