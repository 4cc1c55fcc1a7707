"""The Debian package's dependencies."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
OPERATORS = {">=": "ge", "<<": "lt"}
(DEPENDS,) = re.findall(r"^Depends: (.*)", (ROOT / "packaging/debian/control").read_text(), re.MULTILINE)


def accepts_python(python3: str) -> bool:
    """Report whether this python3 version satisfies the package's dependencies, according to dpkg."""
    wanted = [
        re.findall(r"python3 \((\S+) (\S+)\)", each) for each in DEPENDS.split(",") if "python3" in each
    ]
    assert wanted
    assert all(wanted)
    return all(
        any(
            subprocess.run(
                ["dpkg", "--compare-versions", python3, OPERATORS[operator], bound], check=False
            ).returncode
            == 0
            for operator, bound in alternatives
        )
        for alternatives in wanted
    )


@pytest.mark.parametrize("python3", ["3.11.2-1+b1", "3.12.3-0ubuntu2", "3.13.5-1", "3.14.0-1"])
def test_package_accepts_every_supported_python(python3: str) -> None:
    assert accepts_python(python3)


@pytest.mark.parametrize("python3", ["3.9.2-3", "3.10.6-1~22.04", "3.15.0~rc1-1"])
def test_package_rejects_a_python_without_bundled_libraries(python3: str) -> None:
    assert not accepts_python(python3)


def test_package_requires_nftables_for_policy() -> None:
    assert "nftables" in DEPENDS.split(", ")
