"""Host shutdowns and slow worker restarts, as a client on another host sees them."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest
from tests.e2e.labs import Swarm
from tests.e2e.test_lab_faults import WAIT_S
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.wire import in_namespace
from swarmnet.lab import running

SERVER = "host busybox httpd -f -p 80"
HEALTHY = "--health-cmd true --health-interval 500ms"
GLOBAL, SINGLE, PAIR = 8001, 8002, 8003


@pytest.fixture
def swarm():
    """Return a swarm whose manager's host runs all replicas, and w1 a task of the global service."""
    with running(managers=1, workers=1, with_worker=True, hosts=["spare"]) as lab:
        swarm = Swarm(lab)
        swarm.ask("network create --ingress --opt encrypted=false ingress")
        swarm.ask("network create --opt encrypted=false net")
        create = f"service create -q --network net {HEALTHY}"
        swarm.ask(f"{create} --name everywhere -p {GLOBAL}:80 --mode global {SERVER}")
        swarm.ask("node update --availability pause w1")
        swarm.ask(f"{create} --name single -p {SINGLE}:80 --update-order start-first {SERVER}")
        swarm.ask(f"{create} --name pair -p {PAIR}:80 --replicas 2 {SERVER}")
        swarm.ask("node update --availability active w1")
        swarm.ask("node wait")
        yield swarm


@contextmanager
def no_request_fails(lab, *ports):
    host, done = lab.host("w1"), Event()

    def request():
        while not done.wait(0.05):
            for port in ports:
                with socket.create_connection((host.address, port), WAIT_S) as connection:
                    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                    assert connection.recv(4) == b"HTTP", port

    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(in_namespace, f"{lab.root()}/proc/{host.pid}/ns/net", request)
        try:
            yield
        finally:
            done.set()
        client.result()


def statuses(swarm):
    return {row["Status"] for row in swarm.rows("node ls")}


def test_reboot_of_the_leaders_host_fails_no_request(swarm):
    (client,) = (each for each in swarm.running_tasks("everywhere") if each["Node"] == "w1")
    with no_request_fails(swarm.lab, GLOBAL, SINGLE, PAIR):
        swarm.lab.shutdown("m1")
        assert len(swarm.addresses_of("tasks.everywhere", client)) == 1
        eventually(lambda: len(swarm.addresses_of("tasks.pair", client)) == 2, "both replicas have moved")
        swarm.lab.boot("m1")
        eventually(lambda: len(swarm.addresses_of("tasks.everywhere", client)) == 2, "the task is back")
        swarm.ask("node wait")
    assert statuses(swarm) == {"Ready"}


def test_shutdown_without_a_manager_fails_no_request(swarm):
    (client,) = (each for each in swarm.running_tasks("everywhere") if each["Node"] == "w1")
    swarm.lab.kill("m1")
    with no_request_fails(swarm.lab, GLOBAL):
        swarm.lab.shutdown("m1")
        eventually(lambda: not swarm.addresses_of("tasks.single", client), "the dead task has no name")


def test_slow_restart_moves_no_task_but_a_stop_does(swarm):
    lab, (before,) = swarm.lab, swarm.running_tasks("single")
    lab.start("spare", daemon="worker")
    swarm.join("spare")
    eventually(lambda: len(swarm.running_tasks("everywhere")) == 3, "the new worker has its task")
    with no_request_fails(lab, GLOBAL, SINGLE, PAIR):
        lab.stop("m1", daemon="worker", keep_sockets=True)
        assert "Ready (restarting)" in statuses(swarm)
        lab.stop("spare")  # its timeout shows that the first worker's usual one has passed
        eventually(lambda: "Down" in statuses(swarm), "the stopped worker is down")
        assert "Ready (restarting)" in statuses(swarm)
        lab.start("spare")
        eventually(lambda: "m1 is restarting" in swarm.ask("status"), ignoring=(AssertionError,))
        lab.start("m1", daemon="worker")
        eventually(lambda: statuses(swarm) == {"Ready"}, "both workers are back")
    assert [each["ID"] for each in swarm.running_tasks("single")] == [before["ID"]]
