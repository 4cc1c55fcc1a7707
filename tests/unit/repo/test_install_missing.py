"""packaging/install-missing and install-needs install only what is missing, and remove nothing."""

import os
import re
import shutil
import subprocess
import sys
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
    (tmp_path / "real").mkdir()  # not all of /usr/bin, which may have dockerd
    for name in ("cat", "grep", "id", "ls", "mkdir", "mount", "rm", "sh", "unshare"):
        (tmp_path / "real" / name).symlink_to(shutil.which(name))
    (tmp_path / "os-release").write_text("ID=debian\nVERSION_CODENAME=bookworm\n")
    return tmp_path


@pytest.fixture
def rocky(host: Path) -> Path:
    """Turn the host into Rocky Linux, where iproute is installed and only EPEL has strongswan."""
    (host / "os-release").write_text('ID="rocky"\nID_LIKE="rhel centos fedora"\n')
    _program(host / "rpm", '[ "$4" = iproute ]')
    script = f"""case "$*" in
        install*) echo "$@" >>{host}/asked ;;
        *strongswan) grep -s epel-release {host}/asked ;;
        *epel-release) echo epel-release ;;
    esac"""
    _program(host / "dnf", script)
    return host


def _program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def _run(host: Path, *command: str | Path) -> list[str]:
    """Run a command on the fake host, and return the arguments of each call of its package manager."""
    mounts = f"mount -t tmpfs run /run && mount --bind {host}/os-release /etc/os-release"
    script = f'{mounts} && "$@" && [ -z "$(ls -A {PRESETS} 2>/dev/null)" ]'
    subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, "sh", *command],
        env={"PATH": f"{host}:{host}/real"},
        check=True,
    )
    asked = host / "asked"
    return asked.read_text().splitlines() if asked.exists() else []


def _apt_arguments(host: Path, *packages: str) -> str:
    """Run install-missing and return the arguments of its last apt-get call, or an empty string."""
    return "".join(_run(host, ROOT / "packaging/install-missing", *packages)[-1:])


def _dnf_installs(host: Path, *needs: str) -> list[str]:
    """Run install-needs and return the packages of each dnf call."""
    calls = _run(host, sys.executable, ROOT / "packaging/install-needs", *needs)
    return [each.partition("install_weak_deps=False ")[2] for each in calls]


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
    return set(" ".join(re.findall(r"install-(?:missing|needs) (.*)", made.stdout)).split())


def test_only_the_extended_tests_install_large_packages() -> None:
    large = {
        "chromium-headless-shell",
        "docker.io",
        "golang-go",
        "qemu-system-x86",
        "user-mode-linux",
        "zookeeper",
    }
    assert _packages_of("check") == _packages_of("test-quick") == set()
    assert _packages_of("test") >= _packages_of("demo")
    assert large <= _packages_of("setup") - _packages_of("test")


def test_user_other_than_root_is_told_what_to_install(host: Path, capfd: pytest.CaptureFixture[str]) -> None:
    _program(host / "id", "echo 1000")
    with pytest.raises(subprocess.CalledProcessError):
        _apt_arguments(host, "iproute2", "kmod")
    assert capfd.readouterr().err.endswith("sudo apt-get install kmod\n")


def test_package_without_a_candidate_is_not_available(host: Path) -> None:
    _program(host / "apt-cache", '[ "$4" = kmod ] && echo "Candidate: 30-1" || echo "Candidate: (none)"')
    _apt_arguments(host, "--available", "iproute2")
    _apt_arguments(host, "--available", "kmod")
    with pytest.raises(subprocess.CalledProcessError):
        _apt_arguments(host, "--available", "user-mode-linux")


def test_dnf_installs_its_own_packages_for_what_is_missing(rocky: Path) -> None:
    assert _dnf_installs(rocky, "iproute", "unshare", "cc") == ["gcc glibc-devel"]


def test_epel_is_added_only_for_a_required_program(rocky: Path) -> None:
    assert _dnf_installs(rocky, "--optional", "charon") == []
    assert _dnf_installs(rocky, "charon") == ["epel-release", "strongswan"]


def test_program_in_no_repository_gets_one_sentence(rocky: Path, capfd: pytest.CaptureFixture[str]) -> None:
    _program(rocky / "dnf", "true")
    with pytest.raises(subprocess.CalledProcessError):
        _dnf_installs(rocky, "charon")
    (sentence,) = capfd.readouterr().err.splitlines()
    assert "add EPEL" in sentence


@pytest.mark.parametrize(("kernel", "status", "exported"), [("qemu", 0, "qemu\n"), ("xen", 2, "")])
def test_make_exports_only_a_known_kernel(kernel: str, status: int, exported: str) -> None:
    made = subprocess.run(
        ["make", "-s", "--eval=show: ; @echo $${SWARMNET_LAB_KERNEL-}", "show", f"KERNEL={kernel}"],
        cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (made.returncode, made.stdout) == (status, exported)
