"""Running tasks follow their network's MTU and survive refusals, and subnets avoid the hosts' routes."""

import pytest
from tests.e2e.labs import Swarm, run_cli_on, sandbox_namespace
from tests.support.waiting import eventually

from swarmnet.lab import running

SERVE = "service create -q --name web --mode global --network net -p 8080:80 host busybox httpd -f"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as made:
        yield made


@pytest.fixture
def swarm(lab):
    made = Swarm(lab)
    made.clear()
    made.ask("network create net")
    made.ask("network create --ingress --opt encrypted=false ingress")
    made.ask(SERVE)
    return made


def on(swarm, host, command):
    ran = swarm.lab.run(host, ["sh", "-ec", command])
    assert ran.returncode == 0, ran.stderr


def status(swarm):
    return " ".join(run_cli_on(swarm.lab, "m1", "status").out.split())


def wait_for_mtus(swarm, tasks, *wanted):
    """Wait until each task has these MTUs on its two overlay networks."""

    def mtus(task):
        links = (swarm.in_task(task, ["ip", "link", "show", each]).stdout for each in ("eth0", "eth1"))
        return sorted(int(each.split(" mtu ")[1].split()[0]) for each in links)

    eventually(lambda: [mtus(each) for each in tasks] == [sorted(wanted)] * 2, f"the MTUs are {wanted}")


def test_running_tasks_follow_the_narrowest_host_and_an_explicit_mtu(swarm):
    tasks = swarm.running_tasks("web")
    on(swarm, "w2", "ip link set eth0 mtu 1400")
    wait_for_mtus(swarm, tasks, 1350, 1350)
    assert swarm.ask("network inspect --format {{.PathMTU}} net") == "1350\n"
    assert "carry only 1350" in run_cli_on(swarm.lab, "m1", "network update --mtu 1400 net").err
    eventually(lambda: "network update --mtu 1350 net" in status(swarm), "status gives the fix")
    swarm.ask("network update --mtu 1200 net")
    wait_for_mtus(swarm, tasks, 1200, 1350)
    eventually(lambda: "does not fit" not in status(swarm), "the report clears")
    swarm.ask("network update --mtu 0 net")
    wait_for_mtus(swarm, tasks, 1350, 1350)
    swarm.ask("connectivity test net")
    assert "mtu.new=1200" in swarm.ask("events --since 1h --until 0s --filter network=net")


def test_running_task_survives_a_host_mtu_that_is_too_small_and_is_reported(swarm):
    swarm.ask("network create --ipv6 --subnet 10.77.0.0/24 --subnet fd77::/64 dual")
    swarm.ask("service create -q --name db --mode global --network dual host sleep 600")
    first, second = sorted(swarm.running_tasks("db"), key=lambda each: each["Node"])
    on(swarm, "w2", "ip link set eth0 mtu 1300")
    eventually(lambda: "problem task networks db: network setup is" in status(swarm), "status reports it")
    assert "which need 1280" in run_cli_on(swarm.lab, "m1", "service ps db").err
    for command in ("connectivity test dual", "connectivity test --service db --port 80"):
        tested = run_cli_on(swarm.lab, "m1", command)
        assert (tested.status, "on w2: network setup is incomplete" in tested.err) == (2, True)
    assert "incomplete" not in run_cli_on(swarm.lab, "m1", "connectivity test net").err
    eventually(lambda: swarm.reaches(first, second), "small packets pass")
    on(swarm, "w2", "ip link set eth0 mtu 1500")
    eventually(lambda: "task networks" not in status(swarm), "the report clears")
    assert {each["ID"] for each in swarm.running_tasks("db")} == {first["ID"], second["ID"]}
    assert swarm.as_task(second, ["ip", "link", "show", "eth0"]).returncode == 0


def test_task_that_lost_its_namespace_is_replaced(swarm):
    lost, other = sorted(swarm.running_tasks("web"), key=lambda each: each["Node"])
    swarm.lab.kill("w1")
    on(swarm, "w1", "umount -l {0}; rm {0}".format(sandbox_namespace(lost)))
    swarm.lab.start("w1")

    def is_replaced():
        ids = {each["ID"] for each in swarm.running_tasks("web")}
        return len(ids) == 2 and ids & {lost["ID"], other["ID"]} == {other["ID"]}

    eventually(is_replaced, "the task is replaced")
    (ended,) = (each for each in swarm.rows("service ps web") if each["ID"] == lost["ID"])
    assert (ended["CurrentState"].split()[0], "lost its network" in ended["Error"]) == ("Failed", True)
    eventually(lambda: run_cli_on(swarm.lab, "m1", "connectivity test net").status == 0, "it is connected")


def test_route_is_reported_while_it_is_hidden_and_new_subnets_avoid_it(swarm):
    on(swarm, "w1", "ip route add 10.0.0.0/16 dev eth0")
    eventually(lambda: "overlaps w1's route to 10.0.0.0/16" in status(swarm), "status reports the overlap")
    swarm.ask("network create automatic")
    assert swarm.rows("network ls -f name=automatic")[0]["Subnets"] == "10.1.0.0/24"
    created = run_cli_on(swarm.lab, "m1", "network create --subnet 10.0.9.0/24 explicit")
    assert "10.0.9.0/24 overlaps routes of w1 (10.0.0.0/16)" in created.err
    on(swarm, "w1", "ip route del 10.0.0.0/16")
    eventually(lambda: "overlaps" not in status(swarm), "the report clears")
