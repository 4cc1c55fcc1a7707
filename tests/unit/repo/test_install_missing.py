"""What `make` installs on a host: only what is not there yet, and never in place of something else."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PRESETS = "/run/systemd/system-preset"


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """A folder of programs that stand in for the host's: it has iproute2, and notes what apt is asked for."""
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


def _asked(host: Path, *packages: str) -> str:
    """The packages that apt was asked to install, behind its options."""
    in_own_run = f'mount -t tmpfs run /run && "$@" && [ -z "$(ls -A {PRESETS})" ]'
    subprocess.run(
        ["unshare", "--mount", "sh", "-c", in_own_run, "sh", ROOT / "packaging/install-missing", *packages],
        env={"PATH": f"{host}:/usr/bin:/bin"},
        check=True,
    )
    asked = host / "asked"
    return asked.read_text().splitlines()[-1] if asked.exists() else ""


def test_only_what_is_missing_is_installed_and_nothing_is_removed_for_it(host: Path) -> None:
    asked = _asked(host, "iproute2", "kmod")
    assert asked.endswith(" kmod")
    assert "iproute2" not in asked
    assert "--no-remove" in asked.split()


def test_a_repository_that_is_gone_is_in_nobodys_way(host: Path) -> None:
    """apt then updates the others, and fails all the same."""
    _program(host / "apt-get", f'echo "$@" >>{host}/asked; [ "$1" != update ] || exit 100')
    assert _asked(host, "kmod").endswith(" kmod")


def test_a_host_that_has_all_is_left_alone(host: Path) -> None:
    assert _asked(host, "iproute2") == ""


def test_services_that_come_along_are_neither_enabled_nor_started(host: Path) -> None:
    assert _asked(host, "kmod")
    assert (host / "presets").read_text() == "disable *\n"


def test_an_engine_from_docker_itself_stays(host: Path) -> None:
    assert _asked(host, "docker.io").endswith(" docker.io")
    _program(host / "dockerd", "exit 1")
    (host / "asked").unlink()
    assert _asked(host, "docker.io") == ""


def test_the_demo_installs_no_engine_store_or_browser() -> None:
    """Its packages are those that the Makefile names for a lab, and `demo` asks for no others."""
    made = subprocess.run(
        ["make", "--dry-run", "--always-make", "demo"],
        cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    packages = re.findall(r"install-missing (.*)", made.stdout)
    assert len(packages) == 1
    has_amx = "amx_tile" in Path("/proc/cpuinfo").read_text()
    assert set(packages[0].split()) == {
        *(("gcc", "libc6-dev") if has_amx else ()),
        *(
            "ca-certificates",
            "iproute2",
            "iptables",
            "iputils-ping",
            "kmod",
            "libseccomp2",
            "python3",
            "python3-venv",
            "user-mode-linux",
        ),
    }
