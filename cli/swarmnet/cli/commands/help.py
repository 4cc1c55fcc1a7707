"""`swarmnet help`: an alternative to --help."""

import click

from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.groups import DockerCommand


def _complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    try:
        group = _context(ctx.find_root(), ctx.params.get("path") or ()).command
    except click.UsageError:
        return []
    commands = group.list_commands(ctx) if isinstance(group, click.Group) else []
    return [name for name in commands if name.startswith(incomplete)]


@click.command("help", cls=DockerCommand)
@click.argument("path", nargs=-1, metavar="[COMMAND]...", shell_complete=_complete)
@click.pass_context
def help_(ctx: click.Context, path: tuple[str, ...]) -> None:
    """Show help for a command.

    \b
    Example:
      swarmnet help service create
    """
    echo(_context(ctx.find_root(), path).get_help())


def _context(context: click.Context, path: tuple[str, ...]) -> click.Context:
    """Return the context of the subcommand at `path`. Raise click.UsageError if it does not exist."""
    for word in path:
        group = context.command
        if not isinstance(group, click.Group):
            raise click.UsageError(f"{context.command_path} has no commands.", context)
        name, command, _ = group.resolve_command(context, [word])
        if command is None:  # click does not raise this itself during shell completion
            raise click.UsageError(f"No such command {word!r}.", context)
        context = click.Context(command, info_name=name, parent=context)
    return context
