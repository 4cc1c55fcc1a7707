"""What the commands say of an update whose new task fits nowhere, with the real API and loops."""

import pytest
from tests.unit.cli.commands.test_volume_placement import DB, Swarm
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.convergence import Convergence

pytestmark = pytest.mark.slow

REASON = "cannot start: no suitable node (insufficient resources"
ADVICE = "revert with `swarmnet service rollback web`"


@pytest.fixture(params=[("", 1), (DB, 1), ("--mode=global", 3)], ids=["replicated", "stateful", "global"])
def swarm(request, tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        made = Swarm(host, tmp_path)
        options, made.count = request.param
        made.create("web", options)
        made.run("service update -d --reserve-memory=1G web")
        yield made


def test_status_says_why_and_counts_the_old_tasks(swarm):
    out = swarm.run("status", statuses=(2,))
    assert REASON in out
    assert ADVICE in out
    assert "problem" not in out
    assert f"web {swarm.count}/{swarm.count}" in swarm.run(
        "service ls --format={{.Name}}_{{.Replicas}}"
    ).replace("_", " ")


def test_attached_update_says_why_it_waits(swarm):
    (service,) = swarm.state.named(types.Service, "web")
    progress = Convergence.of_update(service)
    tasks = [task for task in swarm.state.all(types.Task) if task.service_id == service.meta.id]
    progress.take(control.ServiceView(service=service, desired=swarm.count), tasks)
    assert ADVICE in progress.hints()[0]
    assert any(line.startswith("waiting, because") and REASON in line for line in progress.lines(bars=False))
    assert not progress.done()
