"""Tasks start and keep running when their worker's fork server dies."""

from contextlib import suppress
from pathlib import Path

from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.lab import Lab


def _fork_servers(lab: Lab, host: str) -> list[str]:
    """Return the PIDs of the host's fork servers. All hosts of a lab share one PID namespace."""
    network, pids = lab.network_namespace(lab.host(host)), []
    for process in Path(f"{lab.root()}/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            if "fork_server.run()" in (process / "cmdline").read_text() and (process / "ns/net").samefile(
                network
            ):
                pids.append(process.name)
    return pids


def _running(swarm: Swarm) -> set[str]:
    return {task["ID"] for task in swarm.running_tasks("web")}


def test_fork_server_exits_with_worker_and_tasks_survive_it(swarm: Swarm) -> None:
    lab = swarm.lab
    swarm.ask("swarm update --dispatcher-heartbeat 30s")  # the worker restarts before it is marked down
    swarm.ask("service create -q --name web --constraint node.hostname==w1 host sleep infinity")
    (server,) = _fork_servers(lab, "w1")
    lab.run("w1", ["sh", "-c", f"kill -9 {server}"])
    swarm.ask("service scale web=2")
    swarm.ask("service scale web=3")
    (another,) = _fork_servers(lab, "w1")
    assert another != server
    tasks = _running(swarm)
    assert len(tasks) == 3

    lab.kill("w1")
    eventually(lambda: not _fork_servers(lab, "w1"), "the fork server exits with its worker")
    lab.start("w1")
    swarm.ask("service scale web=4")
    assert len(_fork_servers(lab, "w1")) == 1
    assert len(_running(swarm)) == 4
    assert _running(swarm) > tasks
