"""`stats` agrees with `docker stats`, for a process task and for a container."""

import json
from pathlib import Path
from typing import Final

import pytest
from tests.engine.engine import Engine
from tests.parity.executors import both
from tests.parity.services import STOP, Service
from tests.parity.test_parity import engine, network

from swarmnet.worker.orchestrator.process.usage import read_usage

__all__ = ["engine", "network"]

_MIB: Final = 1 << 20
_SCRIPT: Final = "head -c 62914560 /dev/zero >/dev/shm/data; sleep 999 & printf 'ready\\t\\n'; wait"


async def test_shared_memory_and_processes_are_counted_as_in_docker(engine: Engine, tmp_path: Path) -> None:
    service = Service(0, is_bare=True, ending=STOP, settings={"Cmd": ["sh", "-c", _SCRIPT]})
    service.spec.init = True
    async with both(engine, tmp_path) as executors:
        executors.provide_image(service)
        async with executors.process.running(service) as task_id, executors.docker.running(service):
            sides = (executors.process, executors.docker)
            process, container = [read_usage({task_id: await e.backend.init_pid(task_id)})[0] for e in sides]
            shown = json.loads(
                engine.docker("stats", "--no-stream", "--format", "{{json .}}", f"web.1.{task_id}")
            )
    memory = float(shown["MemUsage"].partition("MiB")[0]) * _MIB
    assert memory > 60 * _MIB
    assert process.threads == container.threads == int(shown["PIDs"]) == 3
    assert container.memory_bytes == pytest.approx(memory, abs=_MIB)
    assert process.memory_bytes == pytest.approx(memory, abs=4 * _MIB)  # its keeper shares the cgroup
