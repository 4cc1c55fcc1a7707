"""A lab that lasts for a `with` block. It runs as a child `lab run`, so the caller keeps its namespaces."""

import subprocess
import tempfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.instance import Layout
from swarmnet.cli.lab.runner import LabConfig
from swarmnet.core.errors import Unavailable

_HOLD: Final = ("sh", "-c", 'echo "$SWARMNET_LAB"; read -r status; exit "${status:-0}"')
"""Keeps the lab until it reads an exit status, or until the caller dies and so closes the pipe."""


@contextmanager
def running(
    *,
    managers: int = 3,
    workers: int = 3,
    hosts: Sequence[str] = (),
    logs: Path | str | None = None,
    with_worker: bool = False,
    join: bool = True,
    both: bool = False,
    layout: Layout = "flat",
    like: Sequence[str] = (),
    disks: Sequence[str] = (),
) -> Generator[Lab]:
    """Start a lab on the running kernel, yield it once its swarm is ready, and remove it afterwards.

    The arguments are the options of `swarmnet lab run`. Raise a SwarmnetError if the lab cannot start.
    """
    config = LabConfig(
        managers,
        workers,
        tuple(hosts),
        join,
        both,
        likes=tuple(like),
        layout=layout,
        with_worker=with_worker,
        disks=tuple(disks),
    )
    config.check()
    argv = [*config.command_line(), *([f"--logs={logs}"] if logs else []), "--", *_HOLD]
    with (
        tempfile.TemporaryFile("w+") as messages,
        subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=messages, text=True
        ) as process,
    ):
        assert process.stdout is not None
        try:
            file = process.stdout.readline().strip()
        except BaseException:
            process.terminate()
            raise
        if not file:
            process.wait()
            messages.seek(0)
            raise Unavailable("cannot start the lab", hint=messages.read().strip())
        lab, status = Lab.load(file), 1
        try:
            yield lab
            status = 0
        except Exception as error:
            error.add_note(f"The lab's logs are in {lab.logs}.")
            raise
        finally:
            process.communicate(f"{status}\n")
