"""The Python that packaging/make-venv chooses, on systems with fake Pythons and packages."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).parents[3] / "packaging/make-venv"
PYTHON = """case "$*" in
  -c*) exec {real} -Sc "import sys; sys.version_info = {version}; sys.modules['pip'] = sys; $2" ;;
  '-m venv'*) exit 1 ;;
  *--target*) mkdir -p "$7/bin" && cp uv "$7/bin" ;;
esac"""
INSTALLER = 'if [ "$1" = --available ]; then [ -e "offered/$2" ]; else cp "offered/$2" bin; fi'
OLD, CANDIDATE = (3, 9, 18, "final"), (3, 15, 0, "candidate")
GOOD, TOO_NEW = (3, 15, 1, "final"), (3, 16, 0, "final")


def make_venv(root: Path, installed: dict, offered: dict, uid: int = 0, existing=None):
    scripts = {
        "packaging/make-venv": re.sub("/usr(/local)?/bin/", f"{root}/bin/", SCRIPT.read_text()),
        "packaging/install-missing": INSTALLER,
        "bin/id": f"echo {uid}",
        "uv": '[ "$1" != venv ] || echo "$5"',
    }
    for folder, pythons in (("bin", installed), ("offered", offered)):
        for name, version in pythons.items():
            scripts[f"{folder}/{name}"] = PYTHON.format(real=sys.executable, version=version)
    if existing:
        scripts[".venv/bin/uv"] = ""
        scripts[".venv/bin/python"] = PYTHON.format(real=sys.executable, version=existing)
    for name, script in scripts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"#!/bin/sh\n{script}\n")
        (root / name).chmod(0o755)
    for name in ("cp", "dirname", "mkdir", "mktemp", "rm"):
        (root / "bin" / name).symlink_to(shutil.which(name))
    return subprocess.run(
        [root / "packaging/make-venv"],
        env={"PATH": f"{root}/bin"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("installed", "offered", "uid", "chosen"),
    [
        ({"python3": GOOD}, {"python3.15": GOOD}, 0, "bin/python3"),
        ({"python3": OLD, "python3.15": GOOD}, {}, 1000, "bin/python3.15"),
        ({"python3": OLD}, {"python3.15": GOOD}, 0, "bin/python3.15"),
        ({"python3": OLD}, {"python3.15": GOOD}, 1000, ".venv/python/bin/python3"),
        ({"python3": OLD, "python3.15": CANDIDATE}, {}, 0, ".venv/python/bin/python3"),
        ({"python3": TOO_NEW}, {}, 0, ".venv/python/bin/python3"),
    ],
)
def test_prefers_an_installed_python_then_the_distributions_then_conda_forges(
    tmp_path: Path, installed: dict, offered: dict, uid: int, chosen: str
) -> None:
    done = make_venv(tmp_path, installed, offered, uid)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == str(tmp_path / chosen)


@pytest.mark.parametrize(("existing", "chosen"), [(OLD, ["bin/python3"]), (GOOD, [])])
def test_existing_environment_gets_another_python_only_if_its_own_is_unsupported(tmp_path, existing, chosen):
    done = make_venv(tmp_path, {"python3": GOOD}, {}, existing=existing)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [str(tmp_path / each) for each in chosen]


def test_system_without_any_python_gets_one_sentence(tmp_path: Path) -> None:
    done = make_venv(tmp_path, {}, {})
    (sentence,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert "install Python 3.15" in sentence
