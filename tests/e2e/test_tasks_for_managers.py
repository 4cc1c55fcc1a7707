"""A worker satisfies `node.role==manager` for as long as a manager runs on the same host."""

from collections.abc import Iterator, Mapping

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running


@pytest.fixture
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """A swarm of two managers and a worker. Each host also runs the other daemon, idle."""
    with running(both=True, managers=2, workers=1, logs=tmp_path_factory.mktemp("logs")) as lab:
        yield Swarm(lab)


def on_m2(swarm: Swarm, command: str) -> None:
    result = run_cli_on(swarm.lab, "m2", command)
    assert result.status == 0, result.out + result.err


def workers(swarm: Swarm) -> Mapping[str, str]:
    """Return the manager that shares each worker's host, by the worker's hostname."""
    return {row["Hostname"]: row["SameHostAs"] for row in swarm.rows("node ls") if row["Role"] == "worker"}


def test_manager_constraint_selects_worker_on_manager_host(swarm: Swarm) -> None:
    swarm.ask("service create -q -d --name web --constraint node.role==manager host sleep infinity")
    waits = "constraint node.role==manager not met by 1 node"
    eventually(lambda: waits in swarm.rows("service ps web")[0]["Error"], "the task is pending")
    swarm.ask("service create -q --name other --constraint node.role!=manager host sleep infinity")

    token, address = (swarm.ask(f"swarm join-token {how} worker").split()[-1] for how in ("-q", ""))
    on_m2(swarm, f"swarm join --worker --token {token} {address}")
    eventually(lambda: [row["Node"] for row in swarm.running_tasks("web")] == ["m2"], "web runs on m2")
    assert workers(swarm) == {"w1": "", "m2": "m2"}
    assert [row["Node"] for row in swarm.running_tasks("other")] == ["w1"]

    on_m2(swarm, "swarm leave --manager --force")
    eventually(lambda: not swarm.running_tasks("web"), "web stops after the manager leaves")
    assert workers(swarm) == {"w1": "", "m2": ""}
