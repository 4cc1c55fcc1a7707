"""Subprocess helpers for the chaos run."""

import asyncio
import os
from pathlib import Path
from typing import Final

from swarmnet.cli.lab.instance import host_environment

_SOURCES: Final = str(Path(__file__).parents[3])


def environment() -> dict[str, str]:
    """Return the environment for a machine's programs, with this source tree on PYTHONPATH."""
    inherited = host_environment()
    return inherited | {"PYTHONPATH": os.pathsep.join([_SOURCES, inherited.get("PYTHONPATH", "")])}


async def run(*argv: str, text: str = "") -> None:
    """Run a command with `text` as its input. Raise OSError with its output if it fails."""
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env=environment(),
    )
    output, _ = await process.communicate(text.encode())
    if process.returncode:
        raise OSError(f"{' '.join(argv)}: {output.decode()}")
