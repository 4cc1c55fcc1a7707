"""`swarmnet demo`: a guided demonstration in a lab."""

import sys
from pathlib import Path
from typing import cast

import click

from swarmnet.cli.doctor import programs
from swarmnet.cli.lab import kernel as kernels
from swarmnet.cli.lab import runner
from swarmnet.cli.lab.commands import KERNEL_OPTION
from swarmnet.cli.lab.demo.attacks import ATTACKER, OUTSIDER
from swarmnet.host.runtime.interpreter import PYTHON

_RUN_STEPS = (*PYTHON, "-m", "swarmnet.cli.lab.demo.main")


@click.command()
@KERNEL_OPTION
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), metavar="DIR",
              help="Keep the daemons' logs here (default: a new directory, kept on failure).")  # fmt: skip
def demo(kernel: str, logs: Path | None) -> None:
    """Run a step-by-step demo of an encrypted network with three managers, three workers and an attacker.

    On success the output ends with `demo: ok` and a JSON object of all measurements. The exit status is 1 if
    any check fails.

    \b
    Example:
      swarmnet demo
    """
    chosen = kernels.choose(cast("kernels.Kernel", kernel), lambda text: click.echo(f"lab: {text}"))
    programs.require("nft")

    def start(folder: Path) -> int:
        if chosen != "host":
            command = [
                str(Path(sys.executable).with_name("swarmnet")),
                "demo",
                "--kernel",
                "host",
                "--logs",
                str(folder),
            ]
            return kernels.BOOT[chosen](command)
        wanted = runner.LabConfig(3, 3, (ATTACKER, OUTSIDER), join=False, logs=folder)
        return runner.run(wanted, _RUN_STEPS, lambda text: click.echo(f"lab: {text}"))

    sys.exit(runner.with_logs(logs, start))
