"""A worker of release 0.2.0 can still start its subprocesses after its files were upgraded."""

import subprocess

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import exec_process, shims
from swarmnet.worker.orchestrator.process.programs import program

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]

_SHIM_0_2_0 = ("shim", "fork_server", "exec_shim", "exec_in_task", "hide_in_task")
_MOVED = {
    **{f"tasks.{name}": f"shim.{name}" for name in _SHIM_0_2_0},
    **{f"tasks.{name}": f"images.{name}" for name in ("importing", "unpacking")},
}


@pytest.mark.parametrize(("old", "new"), _MOVED.items())
def test_old_command_line_finds_the_current_entry_point(old: str, new: str) -> None:
    *interpreter, code = program(f"swarmnet.worker.{old}")
    imports, _, call = code.rpartition("; ")
    command = [*interpreter, f"{imports}; print({call.removesuffix('()')}.__module__)"]
    output = subprocess.check_output(command, text=True, timeout=TIMEOUT_S)
    assert output == f"swarmnet.worker.orchestrator.{new}\n"


async def test_task_and_exec_start_with_the_command_lines_of_0_2_0(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    def old_program(module: str) -> list[str]:
        return program(f"swarmnet.worker.tasks.{module.rpartition('.')[2]}")

    for caller in (shims, exec_process):
        monkeypatch.setattr(caller, "program", old_program)
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    assert (await bench.backend.execute(TASK, ["hostname"])).out == b"web.1\n"
