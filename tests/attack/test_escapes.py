"""A task tries to escape to its host. The test creates the files, sockets and keys that it targets."""

import asyncio
import ctypes
import os
import shutil
import socket
import stat
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.attack.escapes import ESCAPES, KEYCTL, PROCESSES, Escape, run_of
from tests.unit.worker.orchestrator.process.test_executor import Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import private
from swarmnet.worker.orchestrator.process.taskdir import Launch, TaskDirectory
from swarmnet.worker.orchestrator.sandbox import cgroups

__all__ = ["bench", "namespace"]

_ADD_KEY = {"x86_64": 248, "aarch64": 217}[os.uname().machine]
_USER_KEYRING, _INVALIDATE = -4, 21


@pytest.fixture
def targets(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    """Create the targets, and yield the environment variables that tell a script where they are."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        here = Path(folder)
        here.chmod(0o755)
        (here / "file").touch()
        (here / "private").touch(0o600)
        (here / "swarmnet").mkdir()
        (here / "swarmnet/key").touch()
        monkeypatch.setattr(private, "_DEFAULT_DIRECTORIES", (here / "swarmnet",))
        monkeypatch.setattr(cgroups, "_SHARES", cgroups.host_pid_limit() // PROCESSES)
        os.mknod(here / "device", 0o666 | stat.S_IFCHR, os.makedev(1, 5))
        shutil.copy(str(shutil.which("id")), here / "id")
        (here / "id").chmod(0o4755)
        run_of(here).mkdir()
        libc = ctypes.CDLL(None)
        key = libc.syscall(_ADD_KEY, b"user", b"swarmnet-attack", b"secret", 6, _USER_KEYRING)
        with (
            closing(socket.socket(socket.AF_UNIX)) as service,
            closing(socket.socket(socket.AF_UNIX)) as other,
        ):
            for end, place in ((service, run_of(here)), (other, here)):
                end.bind(str(place / "service"))
                end.listen()
            yield {"HERE": folder, "RUN": str(run_of(here)), "KEY": str(key)}
        libc.syscall(KEYCTL, _INVALIDATE, key)
        shutil.rmtree(run_of(here))


async def succeeds(bench: Bench, escape: Escape, targets: dict[str, str], **more: object) -> bool:
    variables = tuple(f"{name}={value}" for name, value in targets.items())
    bench.start("sh", "-c", escape.script, env=variables, **{**escape.asked, **more})
    await bench.until(lambda: bench.status().state in (types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED))
    return bench.status().state == types.TASK_STATE_COMPLETE


@pytest.mark.parametrize("escape", ESCAPES, ids=lambda each: each.case)
async def test_task_cannot_escape_its_sandbox(bench: Bench, escape: Escape, targets: dict[str, str]) -> None:
    assert not await succeeds(bench, escape, targets)


@pytest.mark.parametrize("escape", ESCAPES, ids=lambda each: f"control: {each.case}")
async def test_escape_succeeds_with_one_protection_removed(
    bench: Bench, escape: Escape, targets: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if escape.control_is_host:
        control = await asyncio.create_subprocess_exec(
            "sh", "-c", escape.script, env={**os.environ, **targets}
        )
        assert await control.wait() == 0
        return
    create = TaskDirectory.create

    def loosened(directory: TaskDirectory, launch: Launch) -> None:
        create(directory, escape.without(launch))

    monkeypatch.setattr(TaskDirectory, "create", loosened)
    assert await succeeds(bench, escape, targets, **escape.more(Path(targets["HERE"])))
