"""Tests of contexts: selection, storage and errors."""

from pathlib import Path

import pytest
from tests.unit.fake_swarm import Host

from swarmnet.cli.connection.endpoint import credentials_in
from swarmnet.cli.connection.session import Session
from swarmnet.core.errors import InvalidArgument


def target(host: Host, *options: str) -> str:
    """Return the address that a command tries to connect to, taken from its error message."""
    message = host.swarmnet(*options, "network", "ls").err
    return message.partition(" manager at ")[2].partition(". Is ")[0]


def test_options_override_variables_which_override_the_current_context(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = f"unix://{host.run_dir}/manager.sock"
    for name in ("one", "two"):
        assert host.swarmnet("context", "create", "--host", f"unix:///{name}", name).out == f"{name}\n"
    assert target(host) == own
    assert host.swarmnet("context", "use", "one").err == ""
    assert target(host) == "unix:///one"
    assert target(host, "--context", "two") == "unix:///two"
    assert target(host, "-c", "default") == own
    monkeypatch.setenv("SWARMNET_CONTEXT", "two")
    assert target(host) == "unix:///two"
    monkeypatch.setenv("SWARMNET_HOST", "unix:///three")
    assert target(host) == "unix:///three"
    assert target(host, "-c", "one") == "unix:///one"
    assert target(host, "-H", "unix:///four") == "unix:///four"
    assert "SWARMNET_HOST overrides the active context" in host.swarmnet("context", "use", "two").err
    with pytest.raises(InvalidArgument, match="conflicting options"):
        Session({}, "unix:///four", "one")


def test_create_without_credentials_warns(host: Host) -> None:
    created = host.swarmnet("context", "create", "--host", "m1", "prod")
    assert (created.status, created.out) == (0, "prod\n")
    assert "no client certificate. Run `swarmnet swarm credentials create DIR`" in created.err
    assert host.swarmnet("context", "create", "--host", "unix:///m.sock", "own").err == ""


def test_credentials_are_copied_with_private_modes(host: Host, tmp_path: Path) -> None:
    given = credentials_in(str(tmp_path / "given"))
    Path(given.key).parent.mkdir()
    create = ("context", "create", "--host", "m1", "--credentials", str(tmp_path / "given"), "prod")
    refused = host.swarmnet(*create)
    assert (refused.status, refused.err.splitlines()[0]) == (
        1,
        f"Error: cannot read {given.root}: No such file or directory",
    )
    assert host.swarmnet("context", "ls", "-q").out == "default\n"  # a refusal leaves nothing
    for path in (given.root, given.certificate, given.key):
        Path(path).write_text(path)
    assert host.swarmnet(*create).status == 0
    folder = tmp_path / ".config/swarmnet/contexts/prod"
    assert (folder / "key.pem").read_text() == given.key
    assert {each.stat().st_mode & 0o777 for each in folder.iterdir()} == {0o600}
    assert folder.stat().st_mode & 0o777 == 0o700
    assert host.swarmnet("context", "update", "--description", "mine", "prod").status == 0
    shown = host.swarmnet("context", "inspect", "-f", "{{.Description}} {{.Certificate}}", "prod").out
    assert shown == f"mine {folder}/cert.pem\n"


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("create --host m1 prod", "already exists"),
        ("create --host m1 ../x", "invalid context"),
        ("create --host m1 default", "invalid context"),
        ("create --host http://m1 new", "invalid host"),
        ("create new", "needs a host"),
        ("use nope", "does not exist"),
        ("rm nope", "does not exist"),
        ("rm default", "invalid context"),
        ("rm prod", "in use"),
        ("update --host m2 nope", "does not exist"),
    ],
)
def test_invalid_commands_change_nothing(host: Host, line: str, why: str) -> None:
    host.swarmnet("context", "create", "--host", "m1", "prod")
    host.swarmnet("context", "use", "prod")
    before = host.swarmnet("context", "ls").out
    result = host.swarmnet("context", *line.split())
    assert result.status == 1
    assert why in result.err
    assert host.swarmnet("context", "ls").out == before


def test_force_removing_the_current_context_selects_default(host: Host) -> None:
    host.swarmnet("context", "create", "--host", "m1", "prod")
    host.swarmnet("context", "use", "prod")
    assert host.swarmnet("context", "show").out == "prod\n"
    assert host.swarmnet("context", "rm", "--force", "prod").status == 0
    assert host.swarmnet("context", "show").out == "default\n"


def test_corrupt_context_is_reported_and_can_be_removed(host: Host, tmp_path: Path) -> None:
    host.swarmnet("context", "create", "--host", "m1", "prod")
    (tmp_path / ".config/swarmnet/contexts/prod/context.json").write_text("{")
    assert "cannot read the context 'prod'" in host.swarmnet("context", "ls").out
    assert host.swarmnet("context", "rm", "prod").status == 0


def test_unreadable_current_context_is_reported_with_a_workaround(host: Host) -> None:
    (host.run_dir / ".config/swarmnet/current-context").mkdir(parents=True)
    refused = host.swarmnet("node", "ls")
    assert (refused.status, "current-context: Is a directory\nUse -H or SWARMNET_HOST" in refused.err) == (
        1,
        True,
    )
