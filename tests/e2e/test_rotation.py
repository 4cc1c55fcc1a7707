"""Key rotation with unresponsive workers: they are reported, skipped at the deadline, and catch up later."""

from collections.abc import Iterator, Mapping

import pytest
from tests.e2e.labs import Swarm
from tests.faults.hitless.swarm import Swarm as Operator
from tests.support.waiting import eventually

from swarmnet.lab import running


@pytest.fixture
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(managers=1, workers=3, logs=tmp_path_factory.mktemp("logs")) as lab:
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


def fence_events(swarm: Swarm, node: str) -> list[str]:
    """Return the fence events of `node` on the network `net`."""
    filters = f"--filter type=key --filter event=fence --filter network=net --filter node={node}"
    return swarm.ask(f"events --since 1h --until 0s {filters}").splitlines()


@pytest.mark.timeout(300)
def test_workers_that_block_rotation_keep_their_tasks_and_catch_up(swarm: Swarm) -> None:
    """One worker is stopped and resumes with old keys. The other is killed and restarted."""
    swarm.ask("swarm update --key-rotation-deadline 10s")
    Operator(swarm.lab).update(heartbeat_period=30)  # so that neither is marked down before the deadline
    swarm.ask("network create --driver overlay net")
    swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
    swarm.ask("service create -q --name db --replicas 3 host sleep infinity")
    assert task_nodes(swarm, "db") == ["w1", "w2", "w3"]
    before = sorted(swarm.ask("service ps -q web db").split())
    swarm.lab.pause("w2")
    swarm.lab.kill("w3")
    swarm.ask("key rotate --detach")
    eventually(lambda: key(swarm, "net")["WaitingFor"] == "w2,w3", "the stragglers are named")
    assert (ready(swarm), fence_events(swarm, "w2")) == ({"w1", "w2", "w3"}, [])
    for scope in ("net", "gossip"):
        eventually(lambda: key(swarm, scope)["Epochs"] == "2", "the old key is retired")  # noqa: B023
        assert key(swarm, scope)["Skipped"] == "w2,w3"
    for away in ("w2", "w3"):
        assert "no acknowledgement within 10 s" in fence_events(swarm, away)[0]
    assert {row["Node"] for row in swarm.rows("service ps web") if "network net" in row["Hint"]} == {
        "w2",
        "w3",
    }
    swarm.lab.resume("w2")
    swarm.lab.start("w3")
    eventually(lambda: not any(row["Skipped"] for row in swarm.rows("key ls")), "both have caught up")
    swarm.ask("key rotate")
    assert sorted(swarm.ask("service ps -q web db").split()) == before
    tasks = {task["Node"]: task for task in swarm.running_tasks("web")}
    for away in ("w2", "w3"):
        eventually(lambda: swarm.reaches(tasks["w1"], tasks[away]), "its task is reached")  # noqa: B023
