"""tests/setup/from-debian, which unpacks the packages of another Debian suite."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "tests/setup/from-debian"
APT = """#!/bin/sh
case "$*" in
  indextargets*) echo http://mirror.example/debian/ ;;
  *update)
    for each; do
      case $each in *sourcelist=*) cp "${each#*sourcelist=}" "$SEEN/sources" ;; esac
    done ;;
  *) echo 'E: Unable to locate package' >&2; exit 100 ;;
esac
"""


@pytest.mark.parametrize(
    ("named", "mirror"),
    [({}, "http://mirror.example/debian/"), ({"DEBIAN_MIRROR": "http://near/debian"}, "http://near/debian")],
)
def test_uses_the_configured_mirror_and_reports_download_failures(
    tmp_path: Path, named: dict[str, str], mirror: str
) -> None:
    apt = tmp_path / "apt-get"
    apt.write_text(APT)
    apt.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SEEN": str(tmp_path), **named}
    done = subprocess.run(
        [SCRIPT, "trixie", tmp_path, "a", "b"], env=env, capture_output=True, text=True, check=False
    )
    assert f"] {mirror} trixie main" in (tmp_path / "sources").read_text()
    assert done.returncode == 1
    assert done.stderr.splitlines() == [
        "E: Unable to locate package",
        f"cannot download a b from {mirror}: set DEBIAN_MIRROR=http://HOST/debian to use another mirror",
    ]
