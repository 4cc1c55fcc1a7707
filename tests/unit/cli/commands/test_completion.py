"""Tests of shell completion and the generated scripts."""

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from tests.unit.fake_swarm import Host, make_host
from tests.unit.sample_swarm import answers

from swarmnet.cli.commands.completion import VARIABLE
from swarmnet.cli.connection import manager
from swarmnet.cli.lab.instance import search_path
from swarmnet.cli.main import cli
from swarmnet.cli.parsing import names
from swarmnet.client import blocking

PATIENT_S = 600.0


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setattr(names, "_TIMEOUT_S", PATIENT_S)  # a busy machine can miss the real one
    for made in make_host(tmp_path, capsys, monkeypatch):
        made.manager().answers.update(answers())
        yield made


def completed(host: Host, monkeypatch: pytest.MonkeyPatch, line: str) -> list[str]:
    """Return the completions that bash would offer with the cursor at the end of the line."""
    words = line.split(" ")
    with monkeypatch.context() as patched:
        patched.setenv(VARIABLE, "bash_complete")
        patched.setenv("COMP_WORDS", "\n".join(words))
        patched.setenv("COMP_CWORD", str(len(words) - 1))
        result = host.swarmnet()
    assert (result.status, result.err) == (0, "")
    return [each.partition(",")[2] for each in result.out.split()]


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("swarmnet netw", ["network"]),
        ("swarmnet network i", ["inspect"]),
        ("swarmnet network ls --no", ["--no-trunc"]),
        ("swarmnet network inspect ", ["backend", "my-multi-host-network"]),
        ("swarmnet network rm backend ", ["my-multi-host-network"]),
        ("swarmnet key rotate --network g", ["gossip"]),
        ("swarmnet node update w", ["w1", "w2"]),
        ("swarmnet node update --role m", ["manager"]),
        ("swarmnet service scale w", ["web="]),
        ("swarmnet service logs ", ["logs", "web"]),
        ("swarmnet config rm ", ["site.conf"]),
        ("swarmnet secret inspect db", ["db-password"]),
        ("swarmnet --context d", ["default"]),
        ("swarmnet -H unix:///nobody network rm ", []),
    ],
)
def test_completes_commands_options_and_object_names(
    host: Host, monkeypatch: pytest.MonkeyPatch, line: str, offered: list[str]
) -> None:
    assert completed(host, monkeypatch, line) == offered


def test_loading_grpc_does_not_use_up_the_timeout(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    open_channel = manager.open_channel

    def open_slowly(*arguments):
        later = SimpleNamespace(monotonic=lambda: time.monotonic() + 2 * PATIENT_S, sleep=time.sleep)
        monkeypatch.setattr(blocking, "time", later)
        return open_channel(*arguments)

    monkeypatch.setattr(manager, "open_channel", open_slowly)
    assert completed(host, monkeypatch, "swarmnet network rm b") == ["backend"]


def parameters(group: click.Group = cli, path: str = "swarmnet") -> Iterator[tuple[str, str]]:
    """Yield, for every parameter of every command, the command line that leads up to it and its metavar."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from parameters(command, f"{path} {name}")
        elif command is not None:
            for parameter in command.params:
                option = "" if isinstance(parameter, click.Argument) else f"{parameter.opts[-1]} "
                yield f"{path} {name} {option}", (parameter.metavar or "").strip("[")


def test_every_object_parameter_has_completions(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    objects = ("NODE", "NETWORK", "SERVICE", "CONFIG", "SECRET", "CONTEXT")
    lines = [line for line, metavar in parameters() if metavar.startswith(objects)]
    assert len(lines) > 30
    lines.remove("swarmnet network migrate ")  # its network is in a cluster store, not in the swarm
    assert [line for line in lines if not completed(host, monkeypatch, line)] == []


def test_file_parameters_are_completed_by_the_shell(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [line for line, metavar in parameters() if metavar.startswith(("FILE", "DIR"))]
    assert len(lines) > 10
    skipped = {"swarmnet config create ", "swarmnet secret create "}  # the name comes first
    wrong = [
        line for line in lines if line not in skipped and not _is_file(host, monkeypatch, f"{line}/etc/ho")
    ]
    assert wrong == []
    assert _is_file(host, monkeypatch, "swarmnet secret create db /etc/ho")


def _is_file(host: Host, monkeypatch: pytest.MonkeyPatch, line: str) -> bool:
    return completed(host, monkeypatch, line) == ["/etc/ho"]


def test_script_completes_in_bash(host: Host) -> None:
    script = host.swarmnet("completion", "bash").out
    line = "COMP_WORDS=(swarmnet network in); COMP_CWORD=2"
    typed = f'{script}\n{line}; _swarmnet_completion swarmnet; echo "${{COMPREPLY[@]}}"'
    environment = {"PATH": search_path()}
    ran = subprocess.run(["bash", "-c", typed], env=environment, capture_output=True, text=True, check=False)
    assert (ran.stdout, ran.stderr) == ("inspect\n", "")


# The real shells complete a context: names from a manager have a timeout, which a busy machine can miss.
@pytest.mark.extended
def test_script_completes_in_fish(host: Host, tmp_path: Path) -> None:
    script = tmp_path / "swarmnet.fish"
    script.write_text(host.swarmnet("completion", "fish").out)
    typed = f"source {script}; complete -C 'swarmnet context inspect d'"
    ran = in_shell(host, "fish", "--no-config", "-c", typed)
    assert (ran.stdout, ran.stderr) == ("default\n", "")


ZSH = """
zmodload zsh/zpty; zpty shell zsh -f -i
zpty -w shell 'fpath=({folder} $fpath); autoload -U compinit; compinit -u -D; PS1=; echo re"ady"'
zpty -r -m shell seen '*ready*'
zpty -w -n shell $'swarmnet context inspect d\t'
zpty -r -m shell seen '*inspect default*' && echo completed
"""


@pytest.mark.extended
def test_script_completes_in_zsh(host: Host, tmp_path: Path) -> None:
    """zsh completes only on a terminal, so the test runs it in a pty."""
    (tmp_path / "_swarmnet").write_text(host.swarmnet("completion", "zsh").out)
    ran = in_shell(host, "zsh", "-f", "-c", ZSH.format(folder=tmp_path))
    assert (ran.stdout, ran.stderr) == ("completed\n", "")


def in_shell(host: Host, *argv: str) -> subprocess.CompletedProcess[str]:
    environment = {"PATH": search_path(), "SWARMNET_RUN_DIR": str(host.run_dir), "HOME": str(host.run_dir)}
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
