"""Entry point for `python -m swarmnet.cli.lab`, which is equivalent to `swarmnet lab`."""

from swarmnet.cli.lab.commands import lab

lab(prog_name="swarmnet lab")
