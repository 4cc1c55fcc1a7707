"""The `swarmnet` command: the table of subcommands, and the conversion of errors to exit statuses.

Subcommands are imported on first use, to keep start-up fast.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo, print_error
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import Internal, InvalidArgument, NotSupportedHere, SwarmnetError

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

INTERRUPTED: Final = 128 + 2
"""Exit status after Ctrl-C, by shell convention."""


class _Lazy(NamedTuple):
    target: str
    help: str


_SECTIONS: Final[Mapping[str, Mapping[str, _Lazy]]] = {
    "Swarm commands": {
        "swarm": _Lazy("swarmnet.cli.commands.swarm.command:swarm", "Manage the swarm."),
        "node": _Lazy("swarmnet.cli.commands.node:node", "Manage swarm nodes."),
        "raft": _Lazy("swarmnet.cli.commands.raft:raft", "Inspect Raft and transfer leadership."),
        "context": _Lazy("swarmnet.cli.commands.context:context", "Manage connections to swarms."),
    },
    "Network and service commands": {
        "network": _Lazy("swarmnet.cli.commands.network.command:network", "Manage networks."),
        "policy": _Lazy(
            "swarmnet.cli.commands.network.policy:policy", "Inspect network policy and suggest rules."
        ),
        "service": _Lazy("swarmnet.cli.commands.service.command:service", "Manage services."),
        "stack": _Lazy("swarmnet.cli.commands.stack.command:stack", "Manage stacks from Compose files."),
        "ps": _Lazy("swarmnet.cli.commands.ps:ps", "List the tasks of all services."),
        "logs": _Lazy("swarmnet.cli.commands.logs:logs", "Fetch the logs of several services."),
        "exec": _Lazy("swarmnet.cli.commands.execute:execute", "Execute a command in a running task."),
        "port-forward": _Lazy(
            "swarmnet.cli.commands.port_forward:port_forward", "Forward a local TCP port to a service."
        ),
        "stats": _Lazy("swarmnet.cli.commands.stats:stats", "Display the resource usage of tasks."),
        "config": _Lazy("swarmnet.cli.commands.blobs:config", "Manage configs."),
        "secret": _Lazy("swarmnet.cli.commands.blobs:secret", "Manage secrets."),
        "image": _Lazy(
            "swarmnet.cli.commands.image.command:image", "Manage images on nodes without a Docker engine."
        ),
        "volume": _Lazy("swarmnet.cli.commands.volume:volume", "Manage volumes."),
        "inspect": _Lazy(
            "swarmnet.cli.commands.inspect:inspect", "Display detailed information on any object."
        ),
        "run": _Lazy("swarmnet.cli.commands.run:run", "Run a standalone command on an attachable network."),
        "attach": _Lazy(
            "swarmnet.cli.commands.network.attach:attach",
            "Connect a process to a cluster-store network.",
        ),
    },
    "Docker compatibility commands": {
        "docker-api": _Lazy("swarmnet.cli.docker_api.command:docker_api", "Serve the Docker Engine API."),
        "migrate": _Lazy("swarmnet.cli.commands.migrate.command:migrate", "Migrate from a Docker swarm."),
    },
    "Encryption commands": {
        "key": _Lazy("swarmnet.cli.commands.network.key:key", "List and rotate encryption keys."),
        "encryption": _Lazy(
            "swarmnet.cli.commands.network.encryption:encryption",
            "Inspect and verify encryption on the wire.",
        ),
    },
    "Monitoring commands": {
        "status": _Lazy("swarmnet.cli.doctor.status:status", "Show the health of the swarm."),
        "dashboard": _Lazy("swarmnet.cli.dashboard.command:dashboard", "Serve a live web dashboard."),
        "members": _Lazy(
            "swarmnet.cli.commands.members:members", "List nodes with their gossip and Raft status."
        ),
        "doctor": _Lazy(
            "swarmnet.cli.doctor.command:doctor", "Diagnose problems with this host and the swarm."
        ),
        "connectivity": _Lazy(
            "swarmnet.cli.commands.network.connectivity:connectivity", "Test connectivity between tasks."
        ),
        "events": _Lazy("swarmnet.cli.commands.events:events", "Get real-time events from the swarm."),
        "monitor": _Lazy("swarmnet.cli.commands.monitor:monitor", "Follow the log of this host's daemon."),
        "debug": _Lazy("swarmnet.cli.commands.debug:debug", "Collect diagnostics."),
        "info": _Lazy("swarmnet.cli.commands.info:info", "Display the state of this host's daemon."),
        "version": _Lazy("swarmnet.cli.commands.version:version", "Show version information."),
    },
    "Other commands": {
        "help": _Lazy("swarmnet.cli.commands.help:help_", "Show help for a command."),
        "lab": _Lazy("swarmnet.cli.lab.commands:lab", "Run a test swarm on this machine."),
        "demo": _Lazy("swarmnet.cli.lab.demo.commands:demo", "Run a step-by-step demo in a lab."),
        "completion": _Lazy(
            "swarmnet.cli.commands.completion:completion", "Generate a shell completion script."
        ),
        "systemd-units": _Lazy(
            "swarmnet.cli.commands.systemd.command:systemd_units", "Write systemd units for the daemons."
        ),
    },
}
_COMMANDS: Final = {name: lazy for section in _SECTIONS.values() for name, lazy in section.items()}
_NEED_UNIX: Final = (
    "attach",
    "dashboard",
    "demo",
    "docker-api",
    "doctor",
    "exec",
    "lab",
    "migrate",
    "port-forward",
    "systemd-units",
)
_UNAVAILABLE: Final = _NEED_UNIX if sys.platform == "win32" else ()


_VERBS: Final = frozenset({"create", "ls", "rm", "update"})
"""Subcommands that users may type without their group. Suggesting a group requires importing all."""


class LazyGroup(CommandGroup):
    """A command group that imports a subcommand only when it is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if (lazy := _COMMANDS.get(cmd_name)) is None:
            return None
        if cmd_name in _UNAVAILABLE:
            raise NotSupportedHere(
                f"{cmd_name} is not available on Windows", hint="Run the command in WSL or on a Linux host."
            )
        module, name = lazy.target.split(":")
        command = getattr(import_module(module), name)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest commands from the table, and for a verb the groups that have it."""
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand:
            error = click.NoSuchCommand(typed := args[0], possibilities=_COMMANDS, ctx=ctx)
        if typed in _VERBS:
            nouns = {name: self.get_command(ctx, name) for name in _COMMANDS if name not in _UNAVAILABLE}
            groups = {name: noun for name, noun in nouns.items() if isinstance(noun, click.Group)}
            found = [f"'{name} {typed}'" for name, each in groups.items() if typed in each.list_commands(ctx)]
            raise click.UsageError(f"{error.message} Did you mean {' or '.join(found)}?", ctx)
        raise error

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names from the table, because click's implementation would import them all."""
        from click.shell_completion import CompletionItem

        commands = [CompletionItem(name, help=lazy.help) for name, lazy in _COMMANDS.items()]
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [each for each in commands if each.value.startswith(incomplete)] + options

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        widest = max(map(len, _COMMANDS))
        for title, section in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(widest), lazy.help) for name, lazy in section.items()])


def _print_version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        echo(f"swarmnet {version('swarmnet')}")
        ctx.exit()


def _contexts(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    from swarmnet.cli.parsing import names

    return names.contexts(ctx, param, incomplete)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "-H",
    "--host",
    default="",
    metavar="HOST",
    help="Managers to connect to: unix:///PATH or HOST:2377[,HOST:2377...].",
)
@click.option("-c", "--context", default="", metavar="NAME", shell_complete=_contexts,
              help="Context to use (see `swarmnet context`).")  # fmt: skip
@click.option("--version", is_flag=True, expose_value=False, is_eager=True, callback=_print_version,
              help="Print the version and exit.")  # fmt: skip
@click.pass_context
def cli(ctx: click.Context, host: str, context: str) -> None:
    """An encrypted overlay network for a fleet of Linux hosts.

    \b
    To get started, on a host that runs swarmnet-manager and swarmnet-worker:
      swarmnet swarm init --with-worker
      swarmnet network create --driver overlay --opt encrypted my-network
      swarmnet service create --name web --replicas 3 --network my-network nginx
      swarmnet service ps web

    Commands go to this host's manager by default. To use remote managers, set SWARMNET_HOST, SWARMNET_CACERT,
    SWARMNET_CERT and SWARMNET_KEY, or select a context with SWARMNET_CONTEXT.
    """
    ctx.color = False if _is_plain(os.environ) else None
    ctx.obj = Session(os.environ, host, context)
    ctx.call_on_close(ctx.obj.close)


def _is_plain(environment: Mapping[str, str]) -> bool:
    """Report whether colours are unwanted (https://no-color.org) or the terminal is dumb."""
    return bool(environment.get("NO_COLOR")) or environment.get("TERM") == "dumb"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status (130 after Ctrl-C). Print errors and hints to stderr."""
    try:
        status: Any = cli.main(arguments, prog_name="swarmnet", standalone_mode=False)
        sys.stdout.flush()
        return status if isinstance(status, int) else 0
    except KeyboardInterrupt, click.Abort:
        return INTERRUPTED
    except BrokenPipeError:
        _silence_stdout()
        return 1
    except click.exceptions.NoArgsIsHelpError as error:
        echo(error.format_message(), err=True)
    except click.ClickException as error:
        print_error(SwarmnetError(error.format_message(), hint=_see_help(error)))
    except SwarmnetError as error:
        print_error(error)
    except UnicodeEncodeError:  # do not quote the text, which may be a secret
        print_error(
            InvalidArgument(
                "an argument or environment variable is not valid UTF-8",
                hint="Configure the terminal or script to use UTF-8, and do not set PYTHONUTF8=0.",
            )
        )
    except Exception as error:
        if os.environ.get("SWARMNET_DEBUG"):
            raise
        print_error(
            Internal(
                f"unexpected {type(error).__name__}: {error}",
                hint="This is a bug in swarmnet. Set SWARMNET_DEBUG=1 to see a traceback.",
            )
        )
    return 1


def _silence_stdout() -> None:
    """Redirect stdout to /dev/null after a broken pipe, so that the final flush does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _see_help(error: click.ClickException) -> str:
    context = getattr(error, "ctx", None)
    return f"See '{context.command_path} --help'." if isinstance(context, click.Context) else ""
