"""Tests of large labs: 40 real workers, and the network between 100 hosts."""

from contextlib import ExitStack
from typing import get_args

import pytest
from tests.e2e.labs import PatientSwarm, address
from tests.e2e.test_lab_faults import arrived, latency_s, open_socket
from tests.support.waiting import eventually

from swarmnet.cli.lab.instance import Layout
from swarmnet.lab import running

WORKERS = 40
WAIT_S = 600
FORWARDED_PORT = 7946  # also by a home router


@pytest.mark.parametrize("layout", get_args(Layout))
def test_a_hundred_hosts_reach_each_other_and_take_faults(layout):
    names = [f"w{number}" for number in range(1, 101)]
    with running(managers=0, workers=0, hosts=names, layout=layout) as lab:
        with ExitStack() as stack:
            sockets = {n: stack.enter_context(open_socket(lab, n, port=FORWARDED_PORT)) for n in names}
            for target in lab.hosts:
                others = set(names) - {target.name}
                for name in others:
                    sockets[name].sendto(name.encode(), (target.address, FORWARDED_PORT))
                assert {sockets[target.name].recv(16).decode() for _ in others} == others
        lab.partition(["w1"])
        ports = (0, FORWARDED_PORT)
        assert [n for n in ("w1", "w10", "w100") if arrived(lab, "w2", n, 20, ports)] == ["w10", "w100"]
        lab.impair("w100", delay_s=0.2)
        assert latency_s(lab, "w99", "w100", FORWARDED_PORT) >= 0.2


@pytest.mark.timeout(3 * WAIT_S)
def test_forty_workers_deploy_rotate_and_outlive_a_quarter_of_them(tmp_path):
    with running(managers=1, workers=WORKERS, hosts=["client"], logs=tmp_path) as lab:
        swarm = PatientSwarm(lab)

        def serving_tasks(workers):
            """Wait until `workers` run all tasks, resolve exactly these, and serve the published port."""

            def placed():
                return [each for each in swarm.running_tasks("web") if each["Node"] in workers]

            eventually(lambda: len(placed()) == WORKERS, "all tasks run", WAIT_S, every_s=2)
            tasks = placed()
            assert {each["Node"] for each in tasks} == set(workers)
            for task, peer in zip(tasks, [*tasks[1:], tasks[0]], strict=True):
                check(task, peer, set(map(address, tasks)))
            return {each["ID"]: each["Node"] for each in tasks}

        def check(task, peer, addresses):
            node = task["Node"]
            fetch = ["busybox", "wget", "-qO-", f"http://{node}:8080/hostname"]
            eventually(lambda: swarm.addresses_of("tasks.web", task) == addresses, f"{node} resolves", WAIT_S)
            eventually(lambda: swarm.reaches(task, peer), f"{node} reaches {peer['Node']}", WAIT_S)
            eventually(lambda: lab.run("client", fetch).returncode == 0, f"{node} serves the port", WAIT_S)

        workers = [host.name for host in lab.of_kind("worker")]
        swarm.ask("swarm update --dispatcher-heartbeat 20s")
        swarm.ask("network create --ingress --opt encrypted=false ingress")
        swarm.ask("network create --opt encrypted=false net")
        options = f"--name web --replicas {WORKERS} --network net --publish 8080:80"
        swarm.ask(f"service create --detach {options} host busybox httpd -f -h /etc")
        deployed = serving_tasks(workers)

        swarm.ask("key rotate")
        assert serving_tasks(workers) == deployed

        lost = workers[::4]
        lab.power_off(*lost)
        recovered = serving_tasks([name for name in workers if name not in lost])
        assert {task for task, node in deployed.items() if node not in lost} <= set(recovered)
        assert {row["Hostname"] for row in swarm.rows("node ls") if row["Status"] == "Down"} == set(lost)
