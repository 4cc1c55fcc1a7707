"""`swarmnet completion`: the script that makes a shell complete command lines.

At each Tab it runs `swarmnet` with _SWARMNET_COMPLETE set; click answers with commands and options,
`names.py` with what there is in the swarm.
"""

from __future__ import annotations

from typing import Final

import click

VARIABLE: Final = "_SWARMNET_COMPLETE"


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a script that completes commands, options and the names of what is in the swarm.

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
