"""Every command and option that a message or the manual mentions exists, and is safe to paste."""

import ast
import re
import shlex
from collections.abc import Iterator
from typing import Final

import click
import pytest
from tests.unit.repo.test_destructive_advice import ROOT, ROOTS, texts

from swarmnet.cli.main import cli
from swarmnet.core.docker.http_errors import with_docker_commands

NAMED: Final = re.compile(r"[`']swarmnet ([a-z-][^`']*)[`']")
ADVISED: Final = re.compile(r"^ *swarmnet (?!has |chooses )([a-z-].*)", re.MULTILINE)
"""A message line that is a command to copy. "swarmnet has" and "swarmnet chooses" start sentences."""
TYPED: Final = re.compile(r"^ {4}(?:.*[#|$(] ?)?swarmnet ([a-z-].*)", re.MULTILINE)
RUNS_A_PROGRAM: Final = {"create", "run", "exec", "kernel", "attach"}
"""Commands whose arguments include another program with its own options."""
PROGRAMS: Final = "swarmnet|docker|export|chmod|chown|ip|modprobe|nft|sysctl|systemctl|firewall-cmd|apt-get"
SUGGESTED: Final = re.compile(
    rf"`([^`]*)`|'(swarmnet [^']*)'|(?:^ *|: +)((?:{PROGRAMS}) (?!has |chooses |reads |«)[^`\n]*)",
    re.MULTILINE,
)
"""A command in a message: in quotes, or up to the end of the line."""
SAFE_FIELD: Final = re.compile(
    r"shlex\.(quote|join)\(.*\)|[A-Z_]+(\[\w+\])?|.*(\.meta\.id|_id|\.spec\.name)|(network|client)\.name"
)
"""Quoted text, constants, IDs, and the names of stored objects, which `check_name` has accepted."""
NEEDS_NO_QUOTES: Final = {
    # Words from the source code
    "cli/commands/stack/deploy.py": {"noun"},
    "cli/commands/swarm/ca.py": {"kind"},
    "cli/doctor/programs.py": {"' '.join(dict.fromkeys((_ALL.get(name, name) for name in names)))"},
    "cli/doctor/host_checks.py": {"kind", "modules"},
    "core/network/faults/beside_docker.py": {"other"},
    "core/network/nat/egress.py": {"e"},  # in an nft rule, not a command
    "host/system/kernel_setup.py": {"argument", "modules", "package", "system.manager"},
    "host/node/enrol.py": {"wanted"},
    "manager/specs/lookup.py": {"command"},
    # Validated names
    "cli/commands/network/service_path.py": {"hop.network", "name"},
    "client/convergence.py": {"name"},
    "cli/commands/swarm/command.py": {"token"},
    "cli/docker_api/networks.py": {"min(others)"},
    "cli/doctor/swarm_health.py": {"name"},
    "core/network/faults/nat_causes.py": {"public"},
    "core/network/addressing/networks.py": {"option", "request.name"},
    "manager/control/configs.py": {"request.name"},
    "manager/control/networks.py": {"name"},
    "manager/control/node_queries/service_path.py": {"name"},
    "manager/control/secrets.py": {"request.name"},
    "manager/control/services.py": {"taken"},
    "manager/specs/references.py": {"command", "name"},
    "manager/specs/warnings.py": {"service"},
    "manager/orchestrator/rollbacks.py": {"name"},
    # Text that is already shell syntax
    "cli/commands/network/cluster_store.py": {"what"},
    "cli/doctor/store_health.py": {"ref"},
    "cli/commands/swarm/backup.py": {"host"},
    "cli/doctor/other_firewalls.py": {"place", "rule"},
    "cli/doctor/receive_hash.py": {"name", "version"},
    "core/docker/containers.py": {"command_line"},
    "core/errors.py": {"what"},
}
"""The other fields that may appear unquoted in a suggested command, by file."""


def find_unknown(command_line: str) -> str:
    """Return a description of the first unknown subcommand or option, or an empty string."""
    command: click.Command = cli
    path = "swarmnet"
    words = iter(_words(command_line))
    for word in words:
        if word == "--":  # the rest is for another program
            break
        if word.startswith("-") and word.strip("-"):
            if not _has_option(command, word):
                return f"{path} has no {word}"
            if command is cli and word in ("-c", "--context"):
                next(words, None)  # the context's name is not a subcommand
        elif isinstance(command, click.Group):
            subcommand = command.get_command(click.Context(command), word)
            if subcommand is not None:
                command, path = subcommand, f"{path} {word}"
            elif re.fullmatch("[a-z-]+", word):  # otherwise a placeholder or an argument
                return f"{path} has no {word}"
        elif command.name in RUNS_A_PROGRAM:
            return ""
    return ""


def _words(command_line: str) -> list[str]:
    line = re.split(r" [#|<>&]|\\$", command_line.replace("\\|", "|"))[0]
    try:
        return shlex.split(line)
    except ValueError:  # a quoted string that continues on the next line
        return line.split()


def _has_option(command: click.Command, word: str) -> bool:
    names = {name for each in command.params for name in (*each.opts, *each.secondary_opts)} | {"--help"}
    option = word.partition("=")[0]
    return (
        "{" in option
        or option in names
        or (option[1] != "-" and all(f"-{letter}" in names for letter in option[1:]))
    )


def messages(roots: tuple[str, ...] = ROOTS) -> Iterator[tuple[str, str]]:
    for path in (path for root in roots for path in (ROOT / root / "swarmnet").rglob("*.py")):
        for text in texts(ast.parse(path.read_text())):
            yield from ((path.name, each) for each in (*NAMED.findall(text), *ADVISED.findall(text)))


def pages() -> Iterator[tuple[str, str]]:
    for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")):
        text = path.read_text()
        yield from ((path.name, each) for each in (*NAMED.findall(text), *TYPED.findall(text)))


@pytest.mark.parametrize(
    ("source", "example"),
    [
        (messages, ("errors.py", "service create --name NAME --network {} {}")),
        (pages, ("tutorial.md", "node ls")),
    ],
    ids=["messages", "pages"],
)
def test_every_mentioned_command_exists(source: object, example: tuple[str, str]) -> None:
    named = list(source())  # type: ignore[operator]
    assert len(named) > 100
    assert example in named
    missing = {f"{where}: {each}: {why}" for where, each in named if (why := find_unknown(each))}
    assert missing == set()


@pytest.mark.slow
def test_commands_suggested_to_docker_users_have_only_dockers_options() -> None:
    known = set(re.findall(r"`(--[a-z-]+)`", (ROOT / "docs/docker-options.md").read_text()))
    # Docker's options of commands that the page omits
    known |= {"--autolock", "--availability", "--data-path-port", "--help", "--rotate"}
    suggested = (
        with_docker_commands(f"`swarmnet {each}`") for _, each in messages(("core", "manager", "worker"))
    )
    translated = " ".join(each for each in suggested if each.startswith("`docker"))
    assert set(re.findall("--[a-z-]+", translated)) - known == set()


def test_unknown_commands_and_options_are_detected() -> None:
    assert find_unknown("node promise w1")
    assert find_unknown("node rm --forced w1")
    assert not find_unknown("exec -it web.1 sh -x")


def unquoted_fields(source: str) -> Iterator[str]:
    """Yield the f-string fields in suggested commands that may contain shell syntax."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            fields, text = [], ""
            for part in node.values:
                if isinstance(part, ast.FormattedValue):
                    text += f"«{len(fields)}»"
                    fields.append(ast.unparse(part.value))
                else:
                    text += ast.literal_eval(part)
            commands = "".join(found[0] for found in SUGGESTED.finditer(text) if " " in found[0])
            used = (fields[int(number)] for number in re.findall(r"«(\d+)»", commands))
            yield from (each for each in used if not SAFE_FIELD.fullmatch(each))


@pytest.mark.slow
def test_every_suggested_command_is_quoted_for_the_shell() -> None:
    unquoted = set()
    for path in (path for root in ROOTS for path in (ROOT / root / "swarmnet").rglob("*.py")):
        file = "/".join(path.relative_to(ROOT).parts[2:])
        if not file.startswith("cli/lab/"):  # it runs its commands, on names that it made
            fields = set(unquoted_fields(path.read_text())).difference(NEEDS_NO_QUOTES.get(file, ()))
            unquoted |= {f"{file}: {each}" for each in fields}
    assert not unquoted, "pass these through shlex.quote:\n" + "\n".join(sorted(unquoted))


@pytest.mark.parametrize(
    ("message", "fields"),
    [
        ("no {image}: run `docker save {image} | swarmnet image load` on {host}", ["image"]),
        ("Run: chmod 600 {file!r}", ["file"]),
        ("swarmnet run --network {network.name} {image}", ["image"]),
        ("Run `docker save {shlex.quote(image)}` on {host}, then `swarmnet ps`", []),
    ],
)
def test_unquoted_fields_are_detected(message: str, fields: list[str]) -> None:
    assert list(unquoted_fields(f"f{message!r}")) == fields
