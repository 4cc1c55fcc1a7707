"""Tests of the files that real tasks offer to log shippers."""

import json
from dataclasses import replace

import pytest
from tests.support.timeouts import NEVER_S
from tests.support.waiting import until
from tests.unit.image_layouts import Layout
from tests.unit.worker.orchestrator.images.test_image_tasks import _layer
from tests.unit.worker.orchestrator.process.test_executor import TASK, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.orchestrator.images import oci
from swarmnet.worker.orchestrator.preparations import Request
from swarmnet.worker.orchestrator.process import log_links
from swarmnet.worker.orchestrator.task_spec import TaskSpec

pytestmark = pytest.mark.root

__all__ = ["bench", "mini", "namespace"]


async def run(bench, **fields):
    """Run a service's task that writes one line, and return its files for shippers."""
    spec = TaskSpec(
        TASK, "my.web.1", "web", "my.web", "host", ("sh", "-c", "echo hi"), (), NEVER_S, bench.namespace
    )
    bench.executor.start(replace(spec, **{"service_id": "id", "node_id": "node"} | fields))
    await bench.reached(types.TASK_STATE_COMPLETE)
    return list(bench.state_dir.glob("task-logs/*"))


async def test_file_is_private_and_named_after_its_task(bench):
    (link,) = await run(bench)
    assert link.name == f"my.web@1@{TASK}@node@{0:020}.log"
    assert link.read_text().partition(" ")[2] == "o. hi\n"
    assert (link.stat().st_mode & 0o777, link.parent.stat().st_mode & 0o777) == (0o600, 0o700)


async def test_command_of_run_has_no_file(bench):
    assert await run(bench, service_id="") == []


async def test_only_the_files_of_removed_tasks_expire(bench, monkeypatch):
    (link,) = await run(bench)
    log_links.sweep(bench.state_dir, 0)
    bench.executor.forget(TASK)
    await bench.until(lambda: not bench.executor.statuses())
    log_links.sweep(bench.state_dir, NEVER_S)
    assert link.exists()
    await bench.executor.close()
    monkeypatch.setattr(log_links, "KEPT_S", 0)
    bench.executor = bench.make()
    await bench.executor.adopt()
    await until(lambda: not link.exists())


async def test_leaving_the_swarm_deletes_the_files_at_once(bench):
    (link,) = await run(bench)
    await bench.executor.forget_all()
    assert not link.exists()


async def test_attributes_include_those_of_the_image(bench, mini):
    layout = Layout(bench.state_dir / "store/web")
    config = {"Labels": {"version": "1", "team": "image", "odd": None}, "Env": ["LANG=C", "KEY=hunter2"]}
    layout.finish(layout.layer(_layer(mini)), config=config)
    options = {
        "tag": "{{.ImageFullID}}",
        "labels": "version,team,odd,com.docker.swarm.service.name",
        "env": "LANG",
    }
    service = types.ServiceSpec(container_labels=["team=shop"], log_driver={"options": options})
    (link,) = await run(bench, image="web", service_spec=service)
    assert json.loads(link.read_text().split(" ")[1].removeprefix("o.")) == {
        "tag": oci.config_digest(layout.path),
        "version": "1",
        "team": "shop",
        "com.docker.swarm.service.name": "my.web",
        "LANG": "C",
    }
    assert bench.log() == "hi\n"


async def test_oversized_attributes_fail_the_preparation(bench):
    spec = types.ServiceSpec(image="host", env=[f"X={'x' * 9000}"], log_driver={"options": {"env": "X"}})
    with pytest.raises(FailedPrecondition, match="the limit is 8192"):
        await bench.backend.prepare(Request(TASK, 1, spec, {}), lambda _: None)
