"""Promotion and demotion with both daemons on every host, including daemons killed halfway through."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.cli.lab.instance import Kind
from swarmnet.lab import Lab, running


def sized(*, managers: int, workers: int) -> pytest.MarkDecorator:
    """Choose the size of a test's `swarm`. Each host starts two daemons, so ask for few."""
    options = {"managers": managers, "workers": workers}
    return pytest.mark.parametrize("swarm", [options], indirect=True, ids=[f"{managers}+{workers}"])


@pytest.fixture
def swarm(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Swarm]:
    with running(**request.param, both=True, logs=tmp_path_factory.mktemp("logs")) as lab:
        yield Swarm(lab)


@pytest.fixture
def swarm_of_two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """A swarm of two managers and a worker, with one daemon on each host."""
    with running(managers=2, workers=1, logs=tmp_path_factory.mktemp("logs")) as lab:
        yield Swarm(lab)


def nodes(swarm: Swarm) -> Mapping[str, Mapping[str, str]]:
    """Return the rows of `node ls` by hostname, or nothing if the command fails."""
    result = run_cli_on(swarm.lab, swarm.manager, "node ls --format json")
    rows = map(json.loads, result.out.splitlines()) if result.status == 0 else ()
    return {row["Hostname"]: row for row in rows}


def is_manager(swarm: Swarm, host: str) -> bool:
    return nodes(swarm).get(host, {}).get("ManagerStatus") in {"Leader", "Reachable"}


def is_worker(swarm: Swarm, host: str) -> bool:
    node = nodes(swarm).get(host, {})
    return (node.get("Role"), node.get("Status")) == ("worker", "Ready")


def leader(swarm: Swarm) -> str:
    return next(name for name, row in nodes(swarm).items() if row["ManagerStatus"] == "Leader")


def inspected(swarm: Swarm, host: str) -> Any:
    return json.loads(swarm.ask(f"node inspect {host}"))[0]


def daemon_state(lab: Lab, host: str, kind: Kind) -> str:
    """Return the daemon's swarm state: the value of `Swarm:` in `swarmnet info`."""
    fields = (line.partition(":") for line in run_cli_on(lab, host, f"info --{kind}").out.splitlines())
    return next((value.strip() for name, _, value in fields if name == "Swarm"), "")


def refusal(swarm: Swarm, command: str) -> str:
    result = run_cli_on(swarm.lab, swarm.manager, command)
    assert result.status == 1, result.out
    return result.err


def restart(lab: Lab, host: str, kind: Kind) -> None:
    lab.kill(host, daemon=kind)
    lab.start(host, daemon=kind)


@sized(managers=3, workers=2)
def test_workers_become_managers_and_managers_workers(swarm: Swarm) -> None:
    swarm.ask("network create --driver overlay net")
    swarm.ask("service create -q --name web --replicas 4 --network net host sleep infinity")
    ids = {name: row["ID"] for name, row in nodes(swarm).items()}
    for host in ("w1", "w2"):
        output = swarm.ask(f"node promote {host}")
        assert output == f"Node {host} promoted to a manager in the swarm.\n"
        eventually(lambda: is_manager(swarm, host), f"{host} is a manager")  # noqa: B023
        eventually(lambda: daemon_state(swarm.lab, host, "worker") == "inactive", "worker is idle")  # noqa: B023
        left = ["ls", "/run/swarmnet/netns"]
        eventually(lambda: not swarm.lab.run(host, left).stdout, "no netns is left")  # noqa: B023
    assert swarm.ask("node promote w1") == f"Node {ids['w1']} is already a manager.\n"
    for task in swarm.rows("service ps web"):
        assert not (task["Node"] in {"w1", "w2"} and task["CurrentState"].startswith("Running")), task

    follower = next(name for name in ("m2", "m3") if name != leader(swarm))
    assert swarm.ask(f"node demote {follower}") == f"Manager {follower} demoted in the swarm.\n"
    eventually(lambda: is_worker(swarm, follower), "the follower is a worker")
    eventually(lambda: daemon_state(swarm.lab, follower, "manager") == "inactive", "its manager is inactive")
    eventually(lambda: len(swarm.running_tasks("web")) == 4, "the tasks run on the new worker")
    assert swarm.ask(f"node demote {follower}") == f"Node {ids[follower]} is already a worker.\n"

    other, last = Swarm(swarm.lab, "w1"), leader(swarm)
    other.ask(f"node update --role worker {last}")
    eventually(lambda: is_worker(other, last), "the leader is a worker")
    assert {name: row["ID"] for name, row in nodes(other).items()} == ids
    assert len(other.running_tasks("web")) == 4


def test_impossible_role_changes_are_refused_with_reason(swarm_of_two: Swarm) -> None:
    swarm = swarm_of_two
    assert refusal(swarm, "node promote w1") == (
        "Error: node w1 cannot become a manager: no swarmnet-manager runs on its host\n"
        "Start swarmnet-manager on that host, outside of any swarm; its worker notices within 10 s.\n"
    )
    assert run_cli_on(swarm.lab, "w1", "swarm leave").status == 0
    eventually(lambda: nodes(swarm)["w1"]["Status"] == "Down", "w1 is down")
    assert refusal(swarm, "node promote w1").startswith(
        "Error: node w1 is not ready and cannot become a manager: it left the swarm\n"
    )
    swarm.ask("node demote m2")
    eventually(lambda: nodes(swarm)["m2"]["Status"] == "Down", "m2 is a worker, without a worker daemon")
    assert inspected(swarm, "m2")["Status"]["Message"] == (
        "demoted: no swarmnet-worker has taken over on its host yet. "
        f"Start it there, or remove the node with `swarmnet node rm {inspected(swarm, 'm2')['ID']}`"
    )
    assert refusal(swarm, "node demote m1") == (
        "Error: attempting to demote the last manager of the swarm\n"
        "Promote another node first: `swarmnet node promote NODE`.\n"
    )
    eventually(lambda: daemon_state(swarm.lab, "m2", "manager") == "demoted", "m2 waits for a worker")
    swarm.ask("node rm m2")
    eventually(lambda: daemon_state(swarm.lab, "m2", "manager") == "inactive", "m2's manager is inactive")
    assert sorted(nodes(swarm)) == ["m1", "w1"]


@sized(managers=3, workers=0)
def test_demotion_that_would_lose_quorum_is_refused(swarm: Swarm) -> None:
    swarm.lab.kill("m3")
    eventually(lambda: nodes(swarm)["m3"]["ManagerStatus"] == "Unreachable", "m3 is gone")
    assert refusal(swarm, "node demote m2") == (
        "Error: demoting m2 would leave 1 of 2 managers reachable, and a swarm of 2 needs 2 to agree\n"
        "Bring the other managers back first. "
        "Remove permanently lost ones with `swarmnet node rm --force NODE`.\n"
    )
    swarm.ask("node demote m3")
    eventually(lambda: nodes(swarm)["m3"]["Role"] == "worker", "the lost manager no longer counts")
    swarm.lab.start("m3")
    eventually(lambda: is_worker(swarm, "m3"), "m3 returns as a worker")


@sized(managers=3, workers=1)
def test_promotion_resumes_after_any_daemon_is_killed(swarm: Swarm) -> None:
    """Blocking the manager port holds the promotion at its last step, after the certificate is issued."""
    lab = swarm.lab
    block_port = "iptables -{} INPUT -p tcp --dport 2377 -j DROP"
    lab.run("w1", block_port.format("A").split())
    swarm.ask("node promote w1")
    eventually(lambda: daemon_state(lab, "w1", "manager") == "pending", "the manager has the identity")
    restart(lab, "w1", "manager")
    restart(lab, "w1", "worker")
    first = leader(swarm)
    lab.kill(first)
    other = Swarm(lab, next(name for name in ("m1", "m2", "m3") if name != first))
    eventually(lambda: is_worker(other, "w1"), "w1 is still a worker")
    lab.run("w1", block_port.format("D").split())
    eventually(lambda: is_manager(other, "w1"), "w1 is a manager")
    eventually(lambda: daemon_state(lab, "w1", "worker") == "inactive", "w1's worker is inactive")
    lab.start(first)
    eventually(lambda: is_manager(other, first), "the killed leader is back")


@sized(managers=1, workers=1)
def test_pending_promotion_can_be_cancelled(swarm: Swarm) -> None:
    lab = swarm.lab
    lab.pause("w1", daemon="manager")
    swarm.ask("node promote w1")
    assert inspected(swarm, "w1")["Spec"]["Role"] == "manager"
    swarm.ask("node demote w1")
    lab.resume("w1", daemon="manager")
    assert inspected(swarm, "w1")["Spec"]["Role"] == "worker"
    swarm.ask("service create -q --name web --mode global host sleep infinity")
    assert [task["Node"] for task in swarm.running_tasks("web")] == ["w1"]


@sized(managers=3, workers=0)
def test_demotion_resumes_after_any_daemon_is_killed(swarm: Swarm) -> None:
    lab, first = swarm.lab, leader(swarm)
    demoted = next(name for name in ("m1", "m2", "m3") if name != first)
    other = Swarm(lab, next(name for name in ("m1", "m2", "m3") if name not in {first, demoted}))
    lab.kill(demoted, daemon="worker")
    other.ask(f"node demote {demoted}")
    restart(lab, first, "manager")
    eventually(lambda: daemon_state(lab, demoted, "manager") == "demoted", "the manager waits for a worker")
    eventually(lambda: nodes(other).get(demoted, {}).get("Status") == "Down", "the node is down")
    restart(lab, demoted, "manager")
    eventually(
        lambda: daemon_state(lab, demoted, "manager") == "demoted", "the restarted manager still waits"
    )
    lab.start(demoted, daemon="worker")
    eventually(lambda: is_worker(other, demoted), "the worker has taken over")
    eventually(lambda: daemon_state(lab, demoted, "manager") == "inactive", "the manager is inactive")


@sized(managers=2, workers=1)
def test_autolock_applies_to_promoted_node_but_not_to_demoted_one(swarm: Swarm) -> None:
    lab = swarm.lab
    key = next(line.strip() for line in swarm.ask("swarm update --autolock").splitlines() if "SWMKEY" in line)
    swarm.ask("node promote w1")
    eventually(lambda: nodes(swarm).get("w1", {}).get("Lock") == "current", "w1 has the unlock key")
    restart(lab, "w1", "manager")
    eventually(lambda: daemon_state(lab, "w1", "manager") == "locked", "w1 is locked")
    unlock = f"echo {key} | swarmnet swarm unlock"
    eventually(lambda: lab.run("w1", ["sh", "-c", unlock]).returncode == 0, "w1 is unlocked")
    eventually(lambda: is_manager(swarm, "w1"), "w1 takes part again")

    lab.kill("w1", daemon="worker")
    swarm.ask("node demote w1")
    eventually(lambda: daemon_state(lab, "w1", "manager") == "demoted", "the manager waits for a worker")
    restart(lab, "w1", "manager")
    eventually(lambda: daemon_state(lab, "w1", "manager") == "demoted", "the manager restarts unlocked")
    lab.start("w1", daemon="worker")
    eventually(lambda: is_worker(swarm, "w1"), "the worker has taken over")


@sized(managers=1, workers=1)
def test_worker_that_was_down_during_promotion_becomes_inactive(swarm: Swarm) -> None:
    lab = swarm.lab
    swarm.ask("node promote w1")
    eventually(lambda: daemon_state(lab, "w1", "manager") != "inactive", "the manager has the identity")
    lab.kill("w1")
    eventually(lambda: is_manager(swarm, "w1"), "w1 is promoted without its worker")
    lab.start("w1")
    eventually(lambda: daemon_state(lab, "w1", "worker") == "inactive", "the worker is inactive")
    assert is_manager(swarm, "w1")
