"""`swarmnet lab`: a test swarm on one machine, with network namespaces as hosts."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar, cast, get_args

import click

from swarmnet.cli.lab import capacity, fault_commands, runner
from swarmnet.cli.lab import kernel as kernels
from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.instance import Layout
from swarmnet.cli.lab.profiles import PROFILES
from swarmnet.cli.output.printing import print_error
from swarmnet.cli.parsing.arguments import without_dashes
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import SwarmnetError

_COMMAND_SETTINGS: Final = {"ignore_unknown_options": True, "allow_interspersed_args": False}
KERNEL_OPTION: Final = click.option(
    "--kernel",
    type=click.Choice(get_args(kernels.Kernel)),
    default="auto",
    show_default=True,
    help="Kernel to use. auto: $SWARMNET_LAB_KERNEL, or else the first that works of host, uml and qemu.",
)
_LAB_OPTIONS: Final = (
    click.option("--managers", type=click.IntRange(0), default=3, show_default=True),
    click.option("--workers", type=click.IntRange(0), default=3, show_default=True),
    click.option("--host", "hosts", multiple=True, metavar="NAME", help="Add a host without daemons."),
    click.option("--disk", "disks", multiple=True, metavar="HOST",
                 help="Give HOST a small disk of its own, for `lab disk`."),
    KERNEL_OPTION,
    click.option("--no-join", is_flag=True, help="Start the daemons without forming a swarm."),
    click.option("--both", is_flag=True,
                 help="Start both daemons on every host, so that nodes can be promoted and demoted."),
    click.option("--with-worker", is_flag=True, help="Also run a worker on each manager's host."),
    click.option("--like", "likes", multiple=True, metavar="[HOST=]SYSTEM",
                 help=f"Emulate other software on all hosts, or on HOST: {', '.join(PROFILES)}."),
    click.option("--layout", type=click.Choice(get_args(Layout)), default="flat", show_default=True,
                 metavar="LAYOUT", help=f"Network between the hosts: {', '.join(get_args(Layout))}."),
    click.option("--logs", type=click.Path(file_okay=False, path_type=Path), metavar="DIR",
                 help="Keep the daemons' logs here (default: a new directory, kept if the command fails)."),
)  # fmt: skip
CommandT = TypeVar("CommandT", bound=Callable[..., Any])


def _lab_options(command: CommandT) -> CommandT:
    for option in reversed(_LAB_OPTIONS):
        command = option(command)
    return command


@click.group(cls=CommandGroup)
def lab() -> None:
    """Run a test swarm on this machine, with network namespaces as hosts.

    \b
    Example:
      swarmnet lab shell --managers 3 --workers 3
    """


for _command in fault_commands.group.commands.values():
    lab.add_command(_command)


@lab.command(context_settings=_COMMAND_SETTINGS)
@_lab_options
@click.argument("command", nargs=-1, required=True)
def run(command: tuple[str, ...], **options: Any) -> None:
    """Start a lab, run COMMAND in it, remove the lab, and exit with COMMAND's status.

    COMMAND reaches the swarm through SWARMNET_HOST. It runs on the underlay bridge, at 10.133.0.1/24.
    Managers have addresses from .11, workers from .21 and other hosts from .31 or after the workers.
    With --layout ipv6, the addresses are fd00:133::1, ::11 and so on.

    The exit status is 125 if the lab or COMMAND cannot start.

    \b
    Example:
      swarmnet lab run --managers 3 --workers 2 --host attacker -- swarmnet node ls
    """
    sys.exit(_run(command, **options))


@lab.command()
@_lab_options
def shell(**options: Any) -> None:
    """Start a lab and open a shell in it.

    \b
    Example:
      swarmnet lab shell --managers 1 --workers 2
      lab# swarmnet node ls
      lab# swarmnet lab exec w1 -- ip address
    """
    shell_of_user = os.environ.get("SHELL", "/bin/sh")
    os.environ["PS1"] = "lab# "
    quiet = ["--norc", "--noprofile"] if Path(shell_of_user).name == "bash" else []
    sys.exit(_run((shell_of_user, *quiet, "-i"), **options))


@lab.command("exec", context_settings=_COMMAND_SETTINGS)
@click.argument("host")
@click.argument("command", nargs=-1, required=True, callback=without_dashes)
def exec_(host: str, command: tuple[str, ...]) -> None:
    """Run COMMAND on one host of the lab.

    SWARMNET_LAB selects the lab. `lab shell` and `lab run` set it.

    \b
    Example:
      swarmnet lab exec w1 -- ip -s xfrm state
    """
    here = Lab.load()
    entered = here.entered(here.host(host), command)
    os.environ.pop("SWARMNET_HOST", None)  # as on a real host, use only the local manager
    os.environ["SWARMNET_CONTEXT"] = "default"
    os.execvp(entered[0], entered)  # noqa: S606  no shell wanted


@lab.command(context_settings=_COMMAND_SETTINGS)
@KERNEL_OPTION
@click.argument("command", nargs=-1, required=True)
def kernel(kernel: str, command: tuple[str, ...]) -> None:
    """Run COMMAND under a kernel with ESP support, on the same file system, and exit with its status."""
    if (chosen := kernels.choose(cast("kernels.Kernel", kernel))) != "host":
        sys.exit(kernels.BOOT[chosen](command))
    os.execvp(command[0], command)  # noqa: S606  no shell wanted


def _run(command: tuple[str, ...], **options: Any) -> int:
    try:
        return _run_on_kernel(command, **options)
    except SwarmnetError as error:
        print_error(error)
    except OSError as error:
        print_error(SwarmnetError(f"cannot create the lab: {error}"))
    return runner.SETUP_FAILED


def _run_on_kernel(
    command: tuple[str, ...],
    *,
    managers: int,
    workers: int,
    hosts: tuple[str, ...],
    disks: tuple[str, ...],
    kernel: str,
    no_join: bool,
    both: bool,
    with_worker: bool,
    likes: tuple[str, ...],
    layout: Layout,
    logs: Path | None,
) -> int:
    def report(text: str) -> None:
        click.echo(f"lab: {text}", err=True)

    chosen = kernels.choose(cast("kernels.Kernel", kernel), report)

    def start(folder: Path) -> int:
        config = runner.LabConfig(
            managers, workers, hosts, not no_join, both, folder, likes, layout, with_worker, disks
        )
        config.check()
        if chosen == "host":
            return runner.run(config, command, report)
        argv = [*config.command_line(), f"--logs={folder}", "--", *command]
        return kernels.BOOT[chosen](argv, capacity.guest_memory_bytes(len(config.daemons())))

    return runner.with_logs(logs, start)
