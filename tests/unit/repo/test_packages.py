"""The packages' dependencies, and the checks of their build and of an upgrade."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmnet.api.v1 import local_pb2, types_pb2
from swarmnet.cli.commands.info import _document
from swarmnet.cli.output.template import parse
from swarmnet.core.compat.version import CURRENT, format_version

PACKAGING = Path(__file__).parents[3] / "packaging"


def run_check(script, *arguments):
    command = [sys.executable, PACKAGING / script, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("file", ["debian/control", "rpm/swarmnet.spec"])
def test_package_requires_nftables_but_not_python(file):
    (needs,) = re.findall(r"^(?:Depends|Requires): (.*)", (PACKAGING / file).read_text(), re.MULTILINE)
    assert "nftables" in needs.split(", ")
    assert "python" not in needs


def test_deb_requires_tini_and_rpm_only_recommends_it():
    deb, rpm = ((PACKAGING / each).read_text() for each in ("debian/control", "rpm/swarmnet.spec"))
    assert re.findall(r"^(\w+): .*tini-static \| tini ", deb, re.MULTILINE) == ["Depends"]
    assert re.findall(r"^(\w+): .*tini-static", rpm, re.MULTILINE) == ["Recommends"]


@pytest.mark.extended
def test_build_refuses_a_program_that_some_hosts_cannot_run(tmp_path):
    shutil.copy("/bin/bash", tmp_path)
    other = "arm64" if os.uname().machine == "x86_64" else "amd64"
    result = run_check("check_tree.py", other, tmp_path)
    assert result.returncode == 1
    for fault in ("needs GLIBC_2.34", "needs libtinfo", f"is not built for {other}"):
        assert f"bash {fault}" in result.stderr
    assert not re.search(r"GLIBC_2\.1|libc\.so", result.stderr)


@pytest.mark.slow
def test_build_refuses_a_name_that_its_python_lacks(tmp_path):
    (tmp_path / "a.py").write_text(
        "import os as system\nfrom socket import AF_INET, AF_NEW\nsystem.new(system.sep)"
    )
    result = run_check("check_python.py", tmp_path)
    assert result.returncode == 1
    assert re.findall(r"a\.py:(.*)", result.stderr) == ["2: socket.AF_NEW", "3: os.new"]


PREVIOUS, TOO_OLD = CURRENT - 1, CURRENT - 2
MANAGER = {"role": types_pb2.ROLE_MANAGER, "state": "active"}
WORKER = {"role": types_pb2.ROLE_WORKER, "state": "active"}


@pytest.mark.parametrize(
    ("running", "release", "info", "reason"),
    [
        ("", TOO_OLD, {}, ""),
        ("manager", TOO_OLD, {}, f"swarmnet-manager {format_version(TOO_OLD)}.0 is running"),
        ("worker", TOO_OLD, {}, f"swarmnet-worker {format_version(TOO_OLD)}.0 is running"),
        ("manager", PREVIOUS, MANAGER | {"cluster_version": TOO_OLD}, "the cluster version is"),
        (
            "worker",
            PREVIOUS,
            WORKER | {"cluster_version": TOO_OLD, "manager_id": "m"},
            "the cluster version is",
        ),
        ("manager", PREVIOUS, MANAGER | {"cluster_version": PREVIOUS}, ""),
        ("manager", PREVIOUS, MANAGER | {"state": "locked"}, ""),
        ("worker", PREVIOUS, WORKER | {"cluster_version": PREVIOUS, "manager_id": "m"}, ""),
        ("worker", PREVIOUS, WORKER | {"cluster_version": TOO_OLD}, ""),  # cut off, so this may be outdated
        ("worker", PREVIOUS, WORKER | {"cluster_store": "etcd://192.0.2.1"}, ""),
        ("manager", CURRENT + 1, MANAGER | {"cluster_version": CURRENT + 1}, ""),
    ],
)
def test_upgrade_is_refused_only_if_running_nodes_are_too_old(running, release, info, reason):
    script = (PACKAGING / "maintainer.sh").read_text()
    (template,) = re.findall(r"daemon_info \$daemon '(.*)'", script)
    answer = parse(template).render(_document(local_pb2.LocalInfo(**info)))
    script += f"""
        has_systemd() {{ true; }}
        is_running() {{ [ "$1" = swarmnet-{running} ]; }}
        run_swarmnet() {{ [ "$1" = info ] && echo {answer} || echo swarmnet {format_version(release)}.0; }}
        check_upgrade
    """
    result = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    assert result.returncode == bool(reason)
    assert f"cannot upgrade: {reason}" in result.stderr if reason else not result.stderr
