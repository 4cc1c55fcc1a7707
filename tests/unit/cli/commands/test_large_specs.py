"""A service that can be created can also be changed, and a larger one is refused at once."""

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import Swarm
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import MAX_SPEC_BYTES

pytestmark = pytest.mark.slow


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


def deploy(swarm, file, size_bytes, letter, statuses=(0,)):
    value = letter * (size_bytes // 4 // len(letter.encode()))
    variables = ", ".join(f"{name}: {value}" for name in "ABCD")
    service = f"{{image: host, command: sleep 1d, environment: {{{variables}}}, deploy: {{replicas: 3}}}}"
    file.write_text(f"services: {{one: {service}, two: {service}}}")
    return swarm.run(f"stack deploy -c {file} s", statuses=statuses)


@pytest.mark.parametrize("size_bytes", [MAX_SPEC_BYTES // 2 - 1000, MAX_SPEC_BYTES - 1000])
def test_largest_service_is_deployed_again_scaled_and_rolled_back(swarm, tmp_path, size_bytes):
    for letter in "aé":  # the JSON form of the second is three times as long
        deploy(swarm, tmp_path / "stack.yml", size_bytes, letter)
        swarm.wait(60)
    swarm.run("service scale -d s_one=5")
    swarm.run("service rollback -d s_two")
    swarm.wait(60)
    found = {name: [task.spec.env[0][-1] for task in swarm.processes(name)] for name in ("s_one", "s_two")}
    assert found == {"s_one": ["é"] * 5, "s_two": ["a"] * 3}


def test_failures_in_the_updates_of_large_services_fit_their_commands(swarm, tmp_path):
    deploy(swarm, tmp_path / "stack.yml", MAX_SPEC_BYTES - 1000, "a")
    swarm.create("small", "--replicas=1", f"--env=A={'a' * 30_000}")
    for name in ("small", "s_one", "s_two"):
        swarm.run(f"service update -d --force --update-failure-action=continue --update-monitor=1h {name}")
    swarm.wait(60)
    for name in ("small", "s_one", "s_two"):
        for task in swarm.processes(name):
            local.report(swarm.state, task.meta.id, types.TASK_STATE_FAILED)
    swarm.wait(60)
    failed = (each.spec.name for each in swarm.state.all(types.Service) if each.update_status.failures)
    assert sorted(failed) == ["s_one", "s_two", "small"]


def test_larger_service_is_refused_before_anything_changes(swarm, tmp_path):
    before = swarm.state.index
    refusal = deploy(swarm, tmp_path / "stack.yml", 200_000, "a", statuses=(1,))
    assert f"is above the limit of {MAX_SPEC_BYTES}" in refusal
    assert swarm.state.index == before
