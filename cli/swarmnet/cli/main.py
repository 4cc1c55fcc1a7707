"""The command `swarmnet`: the groups of commands, and the one place where errors become text and exit status.

A group's module is imported when the group is used, so that `swarmnet --help` answers at once.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.output import print_error, say
from swarmnet.cli.parsing.groups import Noun
from swarmnet.core.errors import Internal, InvalidArgument, SwarmnetError
from swarmnet.host.imports import hollow

if TYPE_CHECKING:
    from types import ModuleType

    from click.shell_completion import CompletionItem

INTERRUPTED: Final = 128 + 2
"""Exit status after Ctrl-C, as shells have it."""


class _Lazy(NamedTuple):
    target: str
    help: str


_SECTIONS: Final[Mapping[str, Mapping[str, _Lazy]]] = {
    "The swarm": {
        "swarm": _Lazy(
            "swarmnet.cli.commands.swarm.command:swarm", "Make, join, leave, back up and restore a swarm."
        ),
        "node": _Lazy("swarmnet.cli.commands.node:node", "Manage the swarm's nodes."),
        "raft": _Lazy("swarmnet.cli.commands.raft:raft", "See how the managers agree, and who leads them."),
        "context": _Lazy("swarmnet.cli.commands.context:context", "Name swarms, and choose between them."),
    },
    "Networks and what runs on them": {
        "network": _Lazy("swarmnet.cli.commands.network.command:network", "Manage networks."),
        "service": _Lazy("swarmnet.cli.commands.service.command:service", "Manage services and their tasks."),
        "stack": _Lazy(
            "swarmnet.cli.commands.stack.command:stack", "Deploy services and networks from files."
        ),
        "ps": _Lazy("swarmnet.cli.commands.ps:ps", "List the tasks of all services, node by node."),
        "logs": _Lazy(
            "swarmnet.cli.commands.logs:logs", "Show what tasks wrote: of some services, or of all."
        ),
        "exec": _Lazy("swarmnet.cli.commands.execute:execute", "Run a command inside of a task."),
        "stats": _Lazy("swarmnet.cli.commands.stats:stats", "Show what tasks use of their nodes."),
        "config": _Lazy(
            "swarmnet.cli.commands.config:config", "Manage configs: small blobs that all managers keep."
        ),
        "secret": _Lazy(
            "swarmnet.cli.commands.secret:secret", "Manage secrets, for the tasks that use them alone."
        ),
        "image": _Lazy(
            "swarmnet.cli.commands.image.command:image", "Manage the images that nodes run without an engine."
        ),
        "volume": _Lazy("swarmnet.cli.commands.volume:volume", "Manage the named volumes of nodes."),
        "inspect": _Lazy(
            "swarmnet.cli.commands.objects:inspect", "Show an object of any kind in full, as JSON."
        ),
        "run": _Lazy(
            "swarmnet.cli.commands.run:run", "Run a command on an attachable network, outside of services."
        ),
        "attach": _Lazy(
            "swarmnet.cli.commands.network.attach:attach",
            "Connect a process to a network of the cluster store.",
        ),
    },
    "Docker's own tools": {
        "docker-api": _Lazy("swarmnet.cli.docker_api.command:docker_api", "Serve docker's API."),
    },
    "Encryption": {
        "key": _Lazy("swarmnet.cli.commands.network.key:key", "See and rotate the encryption keys."),
        "encryption": _Lazy(
            "swarmnet.cli.commands.network.encryption:encryption", "See and prove what is encrypted."
        ),
    },
    "How it goes": {
        "status": _Lazy("swarmnet.cli.doctor.status:status", "Tell whether the swarm is well."),
        "dashboard": _Lazy("swarmnet.cli.dashboard.command:dashboard", "Show the swarm in a browser, live."),
        "members": _Lazy(
            "swarmnet.cli.commands.members:members", "List who is there, as the nodes see each other."
        ),
        "doctor": _Lazy(
            "swarmnet.cli.doctor.command:doctor", "Find what is wrong with this host and the swarm."
        ),
        "connectivity": _Lazy(
            "swarmnet.cli.commands.network.connectivity:connectivity", "Try whether tasks reach each other."
        ),
        "events": _Lazy("swarmnet.cli.commands.events:events", "Tell what happens, to keys above all."),
        "monitor": _Lazy("swarmnet.cli.commands.monitor:monitor", "Show what this host's daemon logs."),
        "debug": _Lazy("swarmnet.cli.commands.debug:debug", "Collect what helps to find a fault."),
        "info": _Lazy(
            "swarmnet.cli.commands.info:info", "Tell what this host's daemon is, and whether it works."
        ),
        "version": _Lazy(
            "swarmnet.cli.commands.version:version", "Print the versions of command and daemons."
        ),
    },
    "On this machine": {
        "help": _Lazy("swarmnet.cli.commands.help:help_", "Tell how a command is used."),
        "lab": _Lazy("swarmnet.cli.lab.commands:lab", "Try a whole swarm on this one machine."),
        "demo": _Lazy("swarmnet.cli.lab.demo.commands:demo", "See the main job done in a lab, step by step."),
        "completion": _Lazy(
            "swarmnet.cli.commands.completion:completion", "Let a shell complete commands and names."
        ),
    },
}
_COMMANDS: Final = {name: lazy for section in _SECTIONS.values() for name, lazy in section.items()}


_PYTHON_MESSAGES: Final = "google.protobuf.internal.python_message"
_VERBS: Final = frozenset({"create", "ls", "rm", "update"})
"""Commands that docker users type without a noun. To find the nouns takes importing them all."""


class LazyGroup(Noun):
    """A group whose commands are known by name and one line of help until one is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if (lazy := _COMMANDS.get(cmd_name)) is None:
            return None
        module, name = lazy.target.split(":")
        command = getattr(_import(module), name)
        assert isinstance(command, click.Command)
        return command

    def guesses(self, ctx: click.Context, typed: str) -> list[str]:
        if typed not in _VERBS:
            return super().guesses(ctx, typed)
        nouns = {name: self.get_command(ctx, name) for name in _COMMANDS}
        groups = {name: noun for name, noun in nouns.items() if isinstance(noun, click.Group)}
        return [f"{name} {typed}" for name, group in groups.items() if typed in group.list_commands(ctx)]

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Completes from the table: click's own method would import every command."""
        from click.shell_completion import CompletionItem

        commands = [CompletionItem(name, help=lazy.help) for name, lazy in _COMMANDS.items()]
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [each for each in commands if each.value.startswith(incomplete)] + options

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        widest = max(map(len, _COMMANDS))
        for title, section in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(widest), lazy.help) for name, lazy in section.items()])


def _import(module: str) -> ModuleType:
    """Imports a module without protobuf's messages in Python, where it has compiled ones: it would import
    both."""
    with hollow(_PYTHON_MESSAGES):
        return import_module(module)


def _print_version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        say(f"swarmnet {version('swarmnet')}")
        ctx.exit()


def _contexts(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    from swarmnet.cli.parsing import names

    return names.contexts(ctx, param, incomplete)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("-H", "--host", default="", metavar="HOST", help="unix:///PATH or HOST:2377[,HOST:2377...].")
@click.option("-c", "--context", default="", metavar="NAME", shell_complete=_contexts,
              help="The swarm of this name: `swarmnet context`.")  # fmt: skip
@click.option("--version", is_flag=True, expose_value=False, is_eager=True, callback=_print_version,
              help="Print the version and leave.")  # fmt: skip
@click.pass_context
def cli(ctx: click.Context, host: str, context: str) -> None:
    """An encrypted overlay network for a fleet of Linux hosts.

    \b
    A first session, on a manager:
      swarmnet swarm init
      swarmnet network create --driver overlay --opt encrypted my-network
      swarmnet service create --name web --replicas 3 --network my-network my-image
      swarmnet service ps web

    SWARMNET_HOST names the managers to ask, over TCP with the files SWARMNET_CACERT, SWARMNET_CERT and
    SWARMNET_KEY; SWARMNET_CONTEXT a context that has them all. Without them this host's manager is asked.
    """
    ctx.color = False if _is_plain(os.environ) else None
    ctx.obj = Session(os.environ, host, context)
    ctx.call_on_close(ctx.obj.close)


def _is_plain(environment: Mapping[str, str]) -> bool:
    """Whether no colours and no moving cursor are wanted (https://no-color.org), or none are possible."""
    return bool(environment.get("NO_COLOR")) or environment.get("TERM") == "dumb"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command. 0 or 1, 130 after Ctrl-C; errors go to stderr, with what to do next."""
    try:
        status: Any = cli.main(arguments, prog_name="swarmnet", standalone_mode=False)
        sys.stdout.flush()
        return status if isinstance(status, int) else 0
    except (KeyboardInterrupt, click.Abort):
        return INTERRUPTED
    except BrokenPipeError:
        _silence_stdout()
        return 1
    except click.exceptions.NoArgsIsHelpError as error:
        say(error.format_message(), err=True)
    except click.ClickException as error:
        print_error(SwarmnetError(error.format_message(), hint=_see_help(error)))
    except SwarmnetError as error:
        print_error(error)
    except UnicodeEncodeError:  # the text is not told: it may be a secret
        print_error(
            InvalidArgument(
                "an argument, or the value of a variable, is no text in UTF-8",
                hint="Have the terminal or script that it comes from use UTF-8.",
            )
        )
    except Exception as error:
        if os.environ.get("SWARMNET_DEBUG"):
            raise
        print_error(
            Internal(
                f"unexpected {type(error).__name__}: {error}",
                hint="This is a defect in swarmnet. SWARMNET_DEBUG=1 shows where it happened.",
            )
        )
    return 1


def _silence_stdout() -> None:
    """Sends what Python still flushes at its end nowhere, without another error: the reader has left."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _see_help(error: click.ClickException) -> str:
    context = getattr(error, "ctx", None)
    return f"See '{context.command_path} --help'." if isinstance(context, click.Context) else ""
