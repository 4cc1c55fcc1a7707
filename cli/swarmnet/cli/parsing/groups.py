"""click command and group classes with docker's option syntax, aliases and hints."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import click

from swarmnet.cli.parsing.booleans import BOOLEANS, parse_boolean
from swarmnet.core.errors import InvalidArgument

_ALIASES: Final[Mapping[str, str]] = {"list": "ls", "remove": "rm"}
"""Docker's command aliases."""
_MAX_SUMMARY: Final = 200


def _path(ctx: click.Context) -> str:
    """Return the command path without the program name, such as `network ls`."""
    return ctx.command_path.partition(" ")[2]


class DockerCommand(click.Command):
    """A click command that accepts docker's option syntax, such as `--detach=false`."""

    def make_parser(self, ctx: click.Context) -> Any:
        """Return a parser that reads `-u=root` as `-u root`, as docker does."""
        parser: Any = super().make_parser(ctx)
        parser._long_opt.update(parser._short_opt)  # noqa: SLF001  click has no setting for it
        parser._match_short_opt = partial(self._match_letters, parser, parser._match_short_opt)  # noqa: SLF001
        return parser

    def _match_letters(
        self, parser: Any, match: Callable[[str, Any], None], argument: str, state: Any
    ) -> None:
        """Parse combined short options, reading `-itu=root` as `-it -u=root`."""
        letters, equals, value = argument.partition("=")
        options = [parser._short_opt.get(f"-{letter}") for letter in letters[1:]]  # noqa: SLF001
        if not equals or None in options or any(each.takes_value for each in options[:-1]):
            match(argument, state)
            return
        match(letters[:-1], state)
        last = f"-{letters[-1]}={value}"
        is_switch = not options[-1].takes_value and value in BOOLEANS
        state.rargs[:0] = self._expand_boolean(last) if is_switch else [last]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, list(args))
        except click.NoSuchOption as error:
            from swarmnet.cli.parsing.docker_hints import OPTIONS

            if not (hint := OPTIONS.get(_path(ctx), {}).get(error.option_name)):
                raise
            raise InvalidArgument(error.message, hint=hint) from None
        except click.BadOptionUsage as error:
            name = error.option_name
            is_switch = any(
                isinstance(option, click.Option)
                and option.is_flag
                and name in (*option.opts, *option.secondary_opts)
                for option in self.params
            )
            at = next((at for at, each in enumerate(args) if each.startswith(f"{name}=")), None)
            if at is None or not is_switch:
                raise
            return self.parse_args(ctx, [*args[:at], *self._expand_boolean(args[at]), *args[at + 1 :]])

    def _expand_boolean(self, argument: str) -> list[str]:
        """Expand `--flag=BOOLEAN` to the flag, its negation, or nothing if it has no negation.

        Raise InvalidArgument if the value is not a boolean.
        """
        name, _, value = argument.partition("=")
        opposite = next((each.secondary_opts for each in self.params if name in each.opts), [])
        return [name] if parse_boolean(value, name) else opposite[:1]


class CommandGroup(click.Group):
    """A click group that accepts docker's aliases and suggests corrections for unknown commands."""

    command_class = DockerCommand

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, cmd_name) or super().get_command(ctx, _ALIASES.get(cmd_name, ""))

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands with their full summaries, which click would truncate."""
        commands = [(name, self.get_command(ctx, name)) for name in self.list_commands(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl(
                [(name, each.get_short_help_str(_MAX_SUMMARY)) for name, each in commands if each]
            )

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:
            from swarmnet.cli.parsing.docker_hints import COMMANDS

            if hint := COMMANDS.get(f"{_path(ctx)} {args[0]}".strip()):
                raise InvalidArgument(error.message, hint=hint) from None
            raise
