"""Three managers, three workers and an unencrypted network: core features and failures, on any kernel."""

import json
import subprocess
import time
from itertools import permutations

import pytest
from tests.e2e.labs import Swarm, address, run_cli_on, sandbox_namespace
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.pinger import Pinger

SERVE = "host python3 -m http.server 80"


@pytest.fixture(scope="module")
def web(swarm: Swarm) -> Swarm:
    """The shared swarm with a network `net` and a service `web` of three connected tasks."""
    swarm.ask("network create --driver overlay net")
    swarm.ask(f"service create -q --name web --replicas 3 --network net {SERVE}")
    tasks = swarm.running_tasks("web")
    for client, server in permutations(tasks, 2):
        eventually(lambda: swarm.reaches(client, server), "the tasks reach each other")  # noqa: B023
    return swarm


def pinger(swarm: Swarm, rate_per_s: int) -> Pinger:
    """Return a Pinger from the first task of `web` to the second."""
    first, second = swarm.running_tasks("web")[:2]
    host = swarm.lab.host(first["Node"])
    namespace = swarm.lab.network_namespace(host, sandbox_namespace(first))
    return Pinger(namespace, address(second), rate_per_s)


def test_one_task_runs_on_each_worker(web: Swarm) -> None:
    assert sorted(task["Node"] for task in web.running_tasks("web")) == ["w1", "w2", "w3"]


def test_a_follower_answers_as_the_leader_does(web: Swarm) -> None:
    listings = {Swarm(web.lab, manager).ask("network ls -q --no-trunc") for manager in ("m1", "m2", "m3")}
    assert len(listings) == 1


def test_a_task_scaled_up_is_reached_from_another_host(web: Swarm) -> None:
    web.ask("service scale web=4")
    tasks = web.running_tasks("web")
    newest = tasks[-1]
    other = next(task for task in tasks if task["Node"] != newest["Node"])
    assert newest["Name"] == "web.4"
    eventually(lambda: web.reaches(other, newest), "the new task answers")


def test_status_members_connectivity_and_metrics_report_healthy_swarm(web: Swarm) -> None:
    assert web.ask("status --wait --wait-duration 30s").count("\n") == 6  # no line suggests a fix
    workers = {row["Node"]: row for row in web.rows("members") if row["Role"] == "worker"}
    assert {(row["Status"], row["SeenBy"]) for row in workers.values()} == {("alive", "3/3")}
    paths = [json.loads(line) for line in web.ask("connectivity test --format json net").splitlines()]
    assert {(path["From"], path["To"]) for path in paths} == set(permutations(workers, 2))
    assert {path["Verdict"] for path in paths} == {"ok"}
    report = web.ask("connectivity test --format {{.Name}},{{.Address}},{{.Tasks}} --port 80 --service web")
    assert report.splitlines() == ["ok,ok,ok"] * 3
    read = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:9478/{}').read().decode())"
    assert web.lab.run("w1", ["python3", "-c", read.format("readyz")]).stdout == "ok\n\n"
    assert 'swarmnet_gossip_members{state="alive"} 3.0' in (
        web.lab.run("w1", ["python3", "-c", read.format("metrics")]).stdout
    )


def test_tasks_reach_the_outside_unless_their_network_is_internal(web: Swarm) -> None:
    web.ask("network create --driver overlay --internal closed")
    web.ask("service create -q --name closed --network closed host sleep infinity")
    outside = ["ping", "-c", "1", "-W", "2", web.lab.host("m1").address]
    assert web.in_task(web.running_tasks("web")[0], outside).returncode == 0
    refused = web.in_task(web.running_tasks("closed")[0], outside)
    assert "Network is unreachable" in refused.stderr


def test_a_command_joins_an_attachable_network_for_as_long_as_it_runs(web: Swarm) -> None:
    web.ask("network create --driver overlay --attachable open")
    web.ask("service create -q --name server --network open host sleep infinity")
    (server,) = web.running_tasks("server")
    here = next(name for name in ("w1", "w2", "w3") if name != server["Node"])

    def run(network: str, *command: str) -> subprocess.CompletedProcess[str]:
        return web.lab.run(here, ["swarmnet", "run", "--network", network, "host", *command])

    pinged = run("open", "ping", "-c", "1", "-W", "5", address(server))
    assert (pinged.returncode, "1 received" in pinged.stdout) == (0, True), pinged.stderr
    assert run("open", "sh", "-c", "exit 3").returncode == 3
    options = [
        "--user",
        "10001",
        "--mount",
        "type=tmpfs,target=/run/cache",
        "--env",
        "A=1",
        "--network",
        "open",
        "host",
    ]
    script = "touch /run/cache/file && echo $(id -u) $A"
    assert web.lab.run(here, ["swarmnet", "run", *options, "sh", "-c", script]).stdout == "10001 1\n"
    refused = run("net", "true")
    assert (refused.returncode, "This network can only be used by a swarm service" in refused.stderr) == (
        1,
        True,
    )
    eventually(lambda: not web.attached(here, "open"), "the node has left the network")
    listener = "echo $$ >/run/swarmnet/listener; exec swarmnet run --network open host sleep infinity"
    with web.lab.popen(here, ["sh", "-c", listener]):
        eventually(lambda: web.attached(here, "open"), "the command runs")
        web.lab.run(here, ["sh", "-c", "kill $(cat /run/swarmnet/listener)"])
    eventually(lambda: not web.attached(here, "open"), "the command exits with the CLI")
    assert '"Attachable": true' in web.ask("network inspect open")


_UNTIL_GONE = """
import socket, sys, time
name, address, end = *sys.argv[1:], time.monotonic() + 60
while address in {each[4][0] for each in socket.getaddrinfo(name, 80)} and time.monotonic() < end:
    time.sleep(0.01)
print(time.monotonic())
"""
"""A script that resolves a name until an address disappears, then prints the system-wide monotonic time."""


def test_peers_resolve_each_task_by_hostname_and_by_address(web: Swarm) -> None:
    client, *others = web.running_tasks("web")
    for task in others:
        hostname = task["Name"].replace(".", "-")
        assert web.addresses_of(hostname, client) == {address(task)}
        assert web.as_task(client, ["getent", "hosts", address(task)]).stdout.split()[1] == f"{hostname}.net"


def test_dns_drops_dead_task_while_all_managers_are_down(web: Swarm) -> None:
    web.ask(f"service create -q --name once --mode global --restart-condition none --network net {SERVE}")
    tasks = web.running_tasks("once")
    client, others = tasks[0], {address(each) for each in tasks[1:]}
    eventually(lambda: web.addresses_of("tasks.once", client) == others | {address(client)}, "all have names")
    assert web.addresses_of("nobody", client) == set()
    (virtual,) = web.addresses_of("once", client)
    assert virtual not in others | {address(client)}
    assert web.as_task(client, ["ping", "-c", "1", "-W", "1", "once"]).returncode == 0
    gone = next(each for each in tasks if each["Node"] != client["Node"])
    for manager in ("m1", "m2", "m3"):
        web.lab.kill(manager)
    killed = time.monotonic()
    web.kill_task(gone)
    watch = ["python3", "-c", _UNTIL_GONE, "tasks.once", address(gone)]
    took_s = float(web.as_task(client, watch).stdout) - killed
    print(f"DNS dropped the task after {took_s:.3f} s")
    assert web.addresses_of("tasks.once", client) == others - {address(gone)} | {address(client)}
    for manager in ("m1", "m2", "m3"):
        web.lab.start(manager, wait=False)
    eventually(lambda: run_cli_on(web.lab, "m1", "node ls").status == 0, "the managers have a leader")
    eventually(lambda: len(web.running_tasks("once")) == 2, "the end is reported")
    web.ask("service rm once")
    for pair in permutations(web.running_tasks("web"), 2):
        assert web.reaches(*pair)


def test_every_worker_answers_on_a_published_port(web: Swarm) -> None:
    """The ingress network is unencrypted, because this kernel may lack ESP."""
    web.ask("network create --ingress --opt encrypted=false edge")
    ports = "-p 8080:80 -p published=8081,target=80,mode=host"
    web.ask(f"service create -q --name shop {ports} {SERVE}")
    (task,) = web.running_tasks("shop")
    assert [row["Ports"] for row in web.rows("service ls --filter name=shop")] == [
        "*:8080->80/tcp, *:8081->80/tcp"
    ]
    for worker in ("w1", "w2", "w3"):
        eventually(lambda: _serves(web, worker, 8080), f"{worker} answers")  # noqa: B023
        assert _serves(web, worker, 8081) == (worker == task["Node"])
        by_ipv6 = ["python3", "-c", "import urllib.request as u; u.urlopen('http://[::1]:8080', timeout=60)"]
        assert web.lab.run(worker, by_ipv6).returncode == 0
    report = web.ask("connectivity test --format {{.Tasks}},{{.Published}} --service shop")
    assert report.splitlines() == ["ok,ok"] * 3
    web.ask("service rm shop ingress")


def _serves(swarm: Swarm, host: str, port: int) -> bool:
    fetch = (
        f"import urllib.request as u; u.urlopen('http://{swarm.lab.host(host).address}:{port}', timeout=60)"
    )
    return swarm.lab.run("attacker", ["python3", "-c", fetch]).returncode == 0


def test_traffic_flows_while_a_worker_is_killed_and_started_again(web: Swarm) -> None:
    web.ask("swarm update --dispatcher-heartbeat 30s")  # the worker restarts before it is marked down
    before = web.running_tasks("web")
    host = web.lab.host(before[0]["Node"])
    with pinger(web, 100) as pings:
        web.lab.kill(host.name)
        web.lab.start(host.name)
        eventually(lambda: _responds(web, host.name), "the worker is back")
    assert pings.sent > 0
    assert pings.lost == 0
    assert [task["ID"] for task in web.running_tasks("web")] == [task["ID"] for task in before]


def test_key_rotation_loses_no_ping_on_unencrypted_network(web: Swarm) -> None:
    with pinger(web, 200) as pings:
        web.ask("key rotate")
    assert pings.sent > 0
    assert pings.lost == 0


def test_swarm_survives_loss_of_leader(web: Swarm) -> None:
    nodes = web.rows("node ls")
    leader = next(row["Hostname"] for row in nodes if row["ManagerStatus"] == "Leader")
    survivor = Swarm(web.lab, next(name for name in ("m1", "m2", "m3") if name != leader))
    with pinger(web, 100) as pings:
        web.lab.kill(leader)
        survivor.ask("service create -q --name second --replicas 2 --network net host sleep infinity")
    assert len(survivor.running_tasks("second")) == 2
    assert pings.lost == 0
    web.lab.start(leader)
    eventually(
        lambda: (
            len([row for row in survivor.rows("node ls") if row["ManagerStatus"] in ("Leader", "Reachable")])
            == 3
        ),
        "the killed manager is back",
    )


def test_leaving_worker_removes_its_kernel_state(web: Swarm) -> None:
    survivor = next(name for name in ("m1", "m2", "m3") if _responds(web, name))
    swarm = Swarm(web.lab, survivor)
    left = run_cli_on(web.lab, "w3", "swarm leave")
    assert left.status == 0, left.err
    assert web.lab.run("w3", ["ls", "/run/swarmnet/netns"]).stdout == ""
    eventually(
        lambda: sorted({task["Node"] for task in swarm.running_tasks("web")}) == ["w1", "w2"],
        "its tasks run elsewhere",
    )
    swarm.join("w3")


def _responds(swarm: Swarm, host: str) -> bool:
    return run_cli_on(swarm.lab, host, "info --quiet").status == 0
