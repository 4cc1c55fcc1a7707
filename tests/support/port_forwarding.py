"""`swarmnet port-forward` on a lab's host."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.e2e.labs import SWARMNET, Swarm

from swarmnet.cli.connection.endpoint import credentials_in
from swarmnet.lab import Lab


class Forward(NamedTuple):
    port: int
    pid: int


def remote_operator(swarm: Swarm, folder: Path, manager: str, options: str = "") -> dict[str, str]:
    """Create credentials, and return the environment that uses them at a manager."""
    swarm.ask(f"swarm credentials create --name {folder.name} {options} {folder}")
    files = zip(
        ("SWARMNET_CACERT", "SWARMNET_CERT", "SWARMNET_KEY"), credentials_in(str(folder)), strict=True
    )
    return {"SWARMNET_HOST": f"{swarm.lab.host(manager).address}:2377", **dict(files)}


@contextmanager
def forwarding(
    lab: Lab, host: str, ref: str, port: int, env: Mapping[str, str] | None = None
) -> Iterator[Forward]:
    """Forward a free port of the host for the block."""
    command = [SWARMNET, "port-forward", ref, f"0:{port}"]
    with lab.popen(host, command, env=env, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            assert process.stdout is not None
            announced = re.match(r"Forwarding 127.0.0.1:(\d+) ", process.stdout.readline())
            assert announced
            pid = process.pid
            while child := Path(f"/proc/{pid}/task/{pid}/children").read_text():  # nsenter forks
                pid = int(child)
            yield Forward(int(announced[1]), pid)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
