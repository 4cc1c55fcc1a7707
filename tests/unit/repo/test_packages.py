"""The packages' dependencies, and the checks of their build."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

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
