"""The client and the CLI on an imitation of Windows."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from tests.e2e.manager_process import Manager

from swarmnet.cli.connection import credentials

pytestmark = pytest.mark.slow

_CLI = "from swarmnet.cli.__main__ import program; program()"
_LOCK = """
from swarmnet.client.identity import Identity
identity = Identity(b"", b"", None, (os.path.abspath("cert.pem"),) * 3)
with identity.locked() as first, identity.locked() as second:
    print(first, second)
with identity.locked() as later:
    print(later)
"""


def _run(home: Path, code: str, arguments: str = "") -> str:
    argv = [sys.executable, "-P", Path(__file__).with_name("like_windows.py"), code, *arguments.split()]
    done = subprocess.run(
        argv, cwd=home, env=os.environ | {"HOME": str(home)}, capture_output=True, check=False
    )
    return (done.stdout + done.stderr).decode()


def test_uvloop_is_required_only_where_it_exists() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())
    hook = project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]
    for listed in (project["project"]["dependencies"], hook["dependencies"]):
        (marker,) = (each.marker for each in map(Requirement, listed) if each.name == "uvloop")
        assert [marker.evaluate({"sys_platform": each}) for each in ("linux", "win32")] == [True, False]


def test_renewals_exclude_each_other(tmp_path: Path) -> None:
    assert _run(tmp_path, _LOCK).split() == ["True", "False", "True"]


@pytest.mark.parametrize(
    ("command", "answer"),
    [
        ("ls", "service ls"),  # the suggestion imports every available command
        ("doctor", "not available on Windows"),
        ("-H unix:///absent.sock node ls", "-H HOST:2377"),
    ],
)
def test_errors_say_what_to_do(tmp_path: Path, command: str, answer: str) -> None:
    assert answer in _run(tmp_path, _CLI, command)


async def test_cli_operates_a_remote_manager(tmp_path: Path) -> None:
    manager = Manager(tmp_path)
    await manager.start()
    try:
        await manager.init()
        own = await manager.operator()
        folder = f"{tmp_path}/.config/swarmnet"
        credentials.save(folder, own.key_pem, own.certificate_pem.decode(), own.root_pem.decode())
        remote = f"-H {manager.address}"
        _run(tmp_path, _CLI, f"{remote} network create --label city=東京 blue")
        assert "東京" in _run(tmp_path, _CLI, f"{remote} network inspect -f {{{{.Labels.city}}}} blue")
    finally:
        await manager.stop()
