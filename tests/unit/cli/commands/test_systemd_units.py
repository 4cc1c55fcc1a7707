"""`swarmnet systemd-units`. tests/install/try-package also starts the written units under systemd."""

import os
import sys
import sysconfig
from pathlib import Path

import pytest

from swarmnet.cli.commands.systemd.units import Environment, find_environment, render_files
from swarmnet.cli.main import main
from swarmnet.core.errors import FailedPrecondition

PACKAGING = Path(__file__).parents[4] / "packaging"
MANAGER = Path("system/swarmnet-manager.service")


def render(prefix: str, *others: str) -> dict[Path, str]:
    return render_files(Environment(Path(prefix, "bin"), frozenset(map(Path, (prefix, *others)))))


def sandbox(unit: str) -> list[str]:
    return [line for line in unit.splitlines() if line.startswith(("ProtectHome=", "BindReadOnlyPaths="))]


@pytest.fixture
def prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A virtual environment that this process appears to run in."""
    scripts = tmp_path / "env/bin"
    scripts.mkdir(parents=True)
    for name in ("swarmnet", "swarmnet-manager", "swarmnet-worker"):
        (scripts / name).touch()
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(scripts))
    monkeypatch.setattr(sys, "prefix", str(scripts.parent))
    monkeypatch.setattr(sys, "executable", str(scripts / "python"))
    return scripts.parent


def test_writes_every_file_of_the_package_readable_for_all(tmp_path: Path) -> None:
    previous = os.umask(0o077)
    try:
        assert main(["systemd-units", str(tmp_path)]) == 0
    finally:
        os.umask(previous)
    assert sorted(os.listdir(tmp_path / "system")) == sorted(os.listdir(PACKAGING / "systemd"))
    network = "network/05-swarmnet.network"
    assert (tmp_path / network).read_text() == (PACKAGING / network).read_text()
    assert {each.stat().st_mode & 0o777 for each in tmp_path.glob("*")} == {0o755}
    assert {each.stat().st_mode & 0o777 for each in tmp_path.glob("*/*")} == {0o644}
    assert f'ExecStart="{sys.prefix}/bin/swarmnet-manager" $' in (tmp_path / MANAGER).read_text()


def test_every_service_runs_a_quoted_program_of_the_environment() -> None:
    for name, text in render("/opt/100% mine").items():
        assert "/usr/" not in text
        assert ('"/opt/100%% mine/bin/swarmnet' in text) == (name.suffix == ".service")


@pytest.mark.parametrize("path", ["/opt/env", "/homework/env"])
def test_visible_environment_keeps_the_sandbox(path: str) -> None:
    assert sandbox(render(path, "/usr")[MANAGER]) == ["ProtectHome=yes"]


@pytest.mark.parametrize("path", ["/root/env", "/home/a b/env", "/var/tmp/env"])
def test_hidden_environment_is_mounted_except_for_the_worker(path: str) -> None:
    files = render(path, f"{path}/lib", "/usr")
    for name in ("manager", "docker-api", "docker-read-only"):
        unit = files[Path(f"system/swarmnet-{name}.service")]
        assert sandbox(unit) == ["ProtectHome=tmpfs", f'BindReadOnlyPaths="{path}"']
    assert sandbox(files[Path("system/swarmnet-worker.service")]) == []


@pytest.mark.parametrize("character", "\"'\\$:\n")
def test_path_with_special_character_is_refused(character: str) -> None:
    with pytest.raises(FailedPrecondition, match="contains a quote"):
        render(f"/opt/a{character}b")


def test_links_to_the_interpreter_are_mounted(prefix: Path, tmp_path: Path) -> None:
    for name in ("links", "real"):
        (tmp_path / name).mkdir()
    (prefix / "bin/python").symlink_to(tmp_path / "links/python")
    (tmp_path / "links/python").symlink_to("../real/python")
    assert {tmp_path / "links", tmp_path / "real"} <= find_environment().directories


def test_environment_without_a_daemon_is_refused(prefix: Path) -> None:
    (prefix / "bin/swarmnet-worker").unlink()
    with pytest.raises(FailedPrecondition, match="swarmnet-worker does not exist"):
        find_environment()


def give_to_user(path: Path) -> None:
    if os.getuid() == 0:
        os.chown(path, 1000, 1000)


def test_private_environment_of_a_user_is_refused(prefix: Path) -> None:
    give_to_user(prefix)
    prefix.chmod(0o700)
    with pytest.raises(FailedPrecondition, match="could not enter"):
        find_environment()


def test_environment_of_a_user_causes_a_warning(prefix: Path, capsys: pytest.CaptureFixture[str]) -> None:
    give_to_user(prefix / "bin")
    assert main(["systemd-units", str(prefix / "out")]) == 0
    assert "can become root" in capsys.readouterr().err


def test_edited_unit_is_replaced_only_with_force(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "system").mkdir()
    (tmp_path / MANAGER).write_text("edited")
    assert main(["systemd-units", str(tmp_path)]) == 1
    assert "--force" in capsys.readouterr().err
    assert [each.read_text() for each in tmp_path.glob("*/*")] == ["edited"]
    assert main(["systemd-units", "--force", str(tmp_path)]) == 0
    assert main(["systemd-units", str(tmp_path)]) == 0


@pytest.mark.parametrize(
    ("name", "message"), [("systemd/system", "Name the parent directory"), ("file/below", "Run the command")]
)
def test_unsuitable_directory_is_refused(
    name: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    assert main(["systemd-units", str(tmp_path / name)]) == 1
    assert message in capsys.readouterr().err
    assert os.listdir(tmp_path) == ["file"]
