"""Key rotation with unresponsive workers: they are reported, fenced at the deadline, and rejoin later."""

from __future__ import annotations

import signal
from collections.abc import Iterator, Mapping

import pytest
from tests.e2e.labs import Swarm, eventually, running
from tests.hitless.swarm import Swarm as Operator


@pytest.fixture
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(tmp_path_factory.mktemp("logs"), "--managers", "1", "--workers", "3") as lab:
        made = Swarm(lab)
        made.shorten_retire_grace()
        yield made


def key(swarm: Swarm, name: str) -> Mapping[str, str]:
    return next(row for row in swarm.rows("key ls") if row["Name"] == name)


def ready(swarm: Swarm) -> set[str]:
    return {row["Hostname"] for row in swarm.rows("node ls --filter role=worker") if row["Status"] == "Ready"}


def task_nodes(swarm: Swarm, service: str) -> list[str]:
    """Return the sorted hostnames of the service's running tasks."""
    return sorted(task["Node"] for task in swarm.running_tasks(service))


def fenced_nodes(swarm: Swarm) -> set[str]:
    return {row["Hostname"] for row in swarm.rows("node ls") if row["Fenced"] == "true"}


def fence_events(swarm: Swarm, node: str) -> list[str]:
    """Return the fence events of `node` on the network `net`."""
    filters = f"--filter type=key --filter event=fence --filter network=net --filter node={node}"
    return swarm.ask(f"events --since 1h --until 0s {filters}").splitlines()


@pytest.mark.timeout(300)
def test_workers_that_block_rotation_are_fenced_and_rejoin_automatically(swarm: Swarm) -> None:
    """One worker is stopped and resumes with old keys. The other is killed and restarted."""
    swarm.ask("swarm update --key-rotation-deadline 10s")
    Operator(swarm.lab).update(heartbeat_period=30)  # so that neither is marked down before the deadline
    swarm.ask("network create --driver overlay net")
    swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
    swarm.ask("service create -q --name db --replicas 3 --network net host sleep infinity")
    assert task_nodes(swarm, "db") == ["w1", "w2", "w3"]
    swarm.lab.kill_daemon("w2", signal.SIGSTOP)
    swarm.lab.kill_daemon("w3", signal.SIGKILL)
    swarm.ask("key rotate --detach --network net")
    eventually(lambda: key(swarm, "net")["WaitingFor"] == "w2,w3", "the stragglers are named")
    assert (ready(swarm), fence_events(swarm, "w2")) == ({"w1", "w2", "w3"}, [])
    eventually(lambda: fenced_nodes(swarm) == {"w2", "w3"}, "they are fenced")
    eventually(lambda: int(key(swarm, "net")["Epoch"]) > 2, "there is a key that they never had")
    for away in ("w2", "w3"):
        assert "no acknowledgement of the key rotation of net within 10 s" in fence_events(swarm, away)[0]
    eventually(lambda: task_nodes(swarm, "db") == ["w1", "w1", "w1"], "their tasks run elsewhere")
    swarm.ask("key rotate --network net")  # both workers miss this rotation too
    swarm.lab.kill_daemon("w2", signal.SIGCONT)
    swarm.lab.start_daemon(swarm.lab.host("w3"))
    eventually(lambda: ready(swarm) == {"w1", "w2", "w3"}, "both are back")
    eventually(lambda: task_nodes(swarm, "web") == ["w1", "w2", "w3"], "both have tasks again")
    eventually(lambda: key(swarm, "net")["Nodes"] == "3", "both hold the key")
    swarm.ask("key rotate")  # needs every worker to acknowledge
    tasks = {task["Node"]: task for task in swarm.running_tasks("web")}
    for away in ("w2", "w3"):
        eventually(lambda: swarm.reaches(tasks["w1"], tasks[away]), "its task is reached")  # noqa: B023
