"""Tests of the hints for docker commands and options that swarmnet lacks."""

import re
import shlex

import click
import pytest

from swarmnet.cli.main import cli, main
from swarmnet.cli.parsing.docker_hints import COMMANDS, OPTIONS

TYPED = {
    "swarm init --advertise-addr 192.0.2.1": "`swarmnet-manager --advertise-addr ADDRESS`",
    "swarm init --advertise-addr=192.0.2.1": "`swarmnet-manager --advertise-addr ADDRESS`",
    "swarm join --advertise-addr 192.0.2.2 --token T 192.0.2.1": "`swarmnet-worker --advertise-addr ADDRESS`",
    "exec --privileged web.1 sh": "cannot have more privileges than its task",
    "exec --detach-keys ctrl-x web.1 sh": "start the command with -d",
    "images": "`swarmnet image ls`",
    "load -i web.tar": "`swarmnet image load`",
    "image pull nginx": "`docker save IMAGE | swarmnet image load --all`",
    "rmi web": "`swarmnet image rm`",
    "pull nginx": "`swarmnet service create IMAGE`",
    "compose up": "`swarmnet stack deploy -c FILE NAME`",
    "container ls": "`swarmnet service ls`",
    "top web.1": "`swarmnet exec TASK ps`",
    "system df": "`swarmnet info`",
    "network prune": "`swarmnet network rm`",
    "volume create data": "`swarmnet service create --mount type=volume,",
    "run --rm -it --network net host sh": "no terminal",
    "run -v data:/data --network net host sh": "--mount type=volume,",
    "run -P --network net host sh": "`swarmnet service create --publish",
    "network connect net web.1": "`swarmnet service update --network-add",
    "service ps --no-resolve web": "{{.NodeID}}",
    "run -d --network net host sh": "`swarmnet service create IMAGE`",
    "service create -v data:/data nginx": "`--mount type=volume,",
    "service update -v data:/data web": "`--mount-add type=volume,",
}


@pytest.mark.parametrize("typed", TYPED)
def test_unsupported_docker_usage_gets_a_hint(typed: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(typed.split()) == 1
    first, hint = capsys.readouterr().err.splitlines()
    assert first.startswith("Error: No such ")
    assert TYPED[typed] in hint
    assert "Did you mean" not in first


def _find_command(words: list[str]) -> click.Command:
    command: click.Command = cli
    while words and isinstance(command, click.Group):
        subcommand = command.get_command(click.Context(command), words.pop(0))
        assert subcommand is not None
        command = subcommand
    return command


def test_hints_mention_only_existing_commands_and_options() -> None:
    hints = {*COMMANDS.values(), *(hint for each in OPTIONS.values() for hint in each.values())}
    named = {each for hint in hints for each in re.findall(r"`swarmnet ([^`]+)`", hint)}
    assert len(named) > 10
    for line in named:
        words = shlex.split(line)
        command = _find_command(words)
        known = {option for each in command.params for option in each.opts}
        assert {word for word in words if word.startswith("--")} <= known, line


def test_no_hint_shadows_an_existing_command_or_option() -> None:
    for path in COMMANDS:
        *group, name = path.split()
        noun = _find_command(group)
        assert isinstance(noun, click.Group)
        assert name not in noun.list_commands(click.Context(noun))
    for path, options in OPTIONS.items():
        assert (
            not {option for each in _find_command(path.split()).params for option in each.opts}
            & options.keys()
        )
