"""packaging/install-missing installs only missing packages and never removes one."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.root

ROOT = Path(__file__).parents[3]
PRESETS = "/run/systemd/system-preset"


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """Return a directory of fake host programs: iproute2 is installed, and apt-get records its arguments."""
    programs = {
        "dpkg-query": '[ "$3" = iproute2 ] && echo "install ok installed"',
        "apt-get": f'echo "$@" >>{tmp_path}/asked; cat {PRESETS}/* >{tmp_path}/presets',
    }
    for name, script in programs.items():
        _program(tmp_path / name, script)
    return tmp_path


def _program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def _apt_arguments(host: Path, *packages: str) -> str:
    """Run install-missing and return the arguments of its last apt-get call, or an empty string."""
    in_own_run = f'mount -t tmpfs run /run && "$@" && [ -z "$(ls -A {PRESETS})" ]'
    subprocess.run(
        ["unshare", "--mount", "sh", "-c", in_own_run, "sh", ROOT / "packaging/install-missing", *packages],
        env={"PATH": f"{host}:/usr/bin:/bin"},
        check=True,
    )
    asked = host / "asked"
    return asked.read_text().splitlines()[-1] if asked.exists() else ""


def test_installs_only_missing_packages_and_removes_none(host: Path) -> None:
    asked = _apt_arguments(host, "iproute2", "kmod")
    assert asked.endswith(" kmod")
    assert "iproute2" not in asked
    assert "--no-remove" in asked.split()


def test_unreachable_repository_does_not_stop_the_installation(host: Path) -> None:
    """apt-get update refreshes the other repositories, but still exits with an error."""
    _program(host / "apt-get", f'echo "$@" >>{host}/asked; [ "$1" != update ] || exit 100')
    assert _apt_arguments(host, "kmod").endswith(" kmod")


def test_apt_is_not_run_when_nothing_is_missing(host: Path) -> None:
    assert _apt_arguments(host, "iproute2") == ""


def test_installed_services_are_neither_enabled_nor_started(host: Path) -> None:
    assert _apt_arguments(host, "kmod")
    assert (host / "presets").read_text() == "disable *\n"


def test_docker_io_is_skipped_when_another_engine_is_installed(host: Path) -> None:
    assert _apt_arguments(host, "docker.io").endswith(" docker.io")
    _program(host / "dockerd", "exit 1")
    (host / "asked").unlink()
    assert _apt_arguments(host, "docker.io") == ""


def _packages_of(target: str) -> set[str]:
    made = subprocess.run(
        ["make", "--dry-run", "--always-make", target],
        cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    return set(" ".join(re.findall(r"install-missing (.*)", made.stdout)).split())


def test_only_the_extended_tests_install_large_packages() -> None:
    large = {"chromium-headless-shell", "docker.io", "golang-go", "zookeeper"}
    assert _packages_of("check") == _packages_of("test-quick") == set()
    assert _packages_of("test") == _packages_of("demo")
    assert large <= _packages_of("setup") - _packages_of("test")


def test_user_other_than_root_is_told_what_to_install(host: Path, capfd: pytest.CaptureFixture[str]) -> None:
    _program(host / "id", "echo 1000")
    with pytest.raises(subprocess.CalledProcessError):
        _apt_arguments(host, "iproute2", "kmod")
    assert capfd.readouterr().err.endswith("sudo apt-get install kmod\n")


def test_demo_and_tests_keep_an_installed_busybox(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _program(host / "busybox", "exit 1")
    monkeypatch.setenv("PATH", str(host), prepend=":")
    assert "busybox-static" in _packages_of("setup") - _packages_of("demo") - _packages_of("test")
