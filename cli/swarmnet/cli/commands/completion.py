"""`swarmnet completion`: generate a shell completion script.

On Tab the script runs `swarmnet` with _SWARMNET_COMPLETE set. click completes commands and options, and
parsing/names.py completes the names of objects.
"""

from typing import Final

import click

VARIABLE: Final = "_SWARMNET_COMPLETE"


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Generate a shell completion script for commands, options and object names.

    \b
    Example:
      swarmnet completion bash > /etc/bash_completion.d/swarmnet
      swarmnet completion zsh > "${fpath[1]}/_swarmnet"
      swarmnet completion fish > ~/.config/fish/completions/swarmnet.fish
    """
    from click.shell_completion import get_completion_class

    completion_class = get_completion_class(shell)
    assert completion_class is not None
    click.echo(completion_class(ctx.find_root().command, {}, "swarmnet", VARIABLE).source(), nl=False)
