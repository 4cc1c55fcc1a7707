"""Helpers that run the docker CLI and a `swarmnet docker-api` gateway for it."""

import asyncio
import json
import os
import pty
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.support.timeouts import TIMEOUT_S

SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))


@dataclass(frozen=True)
class Docker:
    """The docker CLI on the socket `path` and isolated from the user's contexts and environment."""

    path: Path
    program: str = "docker"

    def argv(self, *arguments: str) -> list[str]:
        return [self.program, "-H", f"unix://{self.path}", *arguments]

    def environment(self, **variables: str) -> dict[str, str]:
        own = {"DOCKER_CONFIG": str(self.path.parent / "config"), "PATH": "/usr/bin:/bin"}
        return own | variables

    async def run(self, *arguments: str, given: bytes = b"", **variables: str) -> tuple[int, bytes, str]:
        """Run a command with `given` as its input, and return its exit status, stdout and stderr."""
        process = await asyncio.create_subprocess_exec(
            *self.argv(*arguments),
            stdin=-1,
            stdout=-1,
            stderr=-1,
            env=self.environment(**variables),
            cwd=self.path.parent,
        )
        async with asyncio.timeout(TIMEOUT_S):
            out, error = await process.communicate(given)
        assert process.returncode is not None
        return process.returncode, out, error.decode()

    async def ask(self, *arguments: str, given: bytes = b"", **variables: str) -> bytes:
        """Run a command that must succeed, and return its stdout."""
        status, out, error = await self.run(*arguments, given=given, **variables)
        assert status == 0, f"{' '.join(arguments)}: {error}"
        return out

    async def words(self, *arguments: str) -> list[str]:
        return (await self.ask(*arguments)).decode().split()

    async def inspect(self, *arguments: str) -> Any:
        (document,) = json.loads(await self.ask(*arguments))
        return document

    async def state(self) -> str:
        """Return the LocalNodeState that `docker info` reports."""
        return (await self.ask("info", "--format", "{{.Swarm.LocalNodeState}}")).decode().strip()

    def at_a_terminal(self, *arguments: str, typed: Mapping[bytes, bytes]) -> bytes:
        """Run a command on a pseudo-terminal, and return its output.

        Each value of `typed` is sent as input once its key has appeared in the output.
        """
        master, slave = pty.openpty()
        files = {"stdin": slave, "stdout": slave, "stderr": slave}
        with subprocess.Popen(self.argv(*arguments), env=self.environment(), **files) as process:
            os.close(slave)
            shown, left = b"", dict(typed)
            while chunk := _read(master):
                shown += chunk
                for seen in [each for each in left if each in shown]:
                    os.write(master, left.pop(seen))
            assert process.wait(TIMEOUT_S) == 0, shown
        os.close(master)
        return shown


def _read(terminal: int) -> bytes:
    """Read from a pseudo-terminal. Return no bytes once the other end is closed."""
    try:
        return os.read(terminal, 4096)
    except OSError:
        return b""


@asynccontextmanager
async def gateway(
    folder: Path, manager: str, name: str, *options: str, run_dir: str = "/nonexistent"
) -> AsyncIterator[Docker]:
    """Start `swarmnet docker-api` with `options` and a host's `run_dir`, and yield its client."""
    path = folder / name
    argv = [
        SWARMNET,
        "-H",
        manager,
        "docker-api",
        *(options or ("--engine", "")),
        "--listen",
        f"unix://{path}",
    ]
    environment = os.environ | {"SWARMNET_RUN_DIR": run_dir}
    process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE, env=environment)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            assert await process.stdout.readline() == f"unix://{path}\n".encode()
        assert path.stat().st_mode & 0o777 == 0o600
        yield Docker(path)
    finally:
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
        assert not path.exists()
