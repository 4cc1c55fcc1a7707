"""`swarmnet port-forward` from a machine outside the swarm."""

import os
import shlex
import signal
from subprocess import PIPE

import pytest
from tests.e2e.labs import SWARMNET, PatientSwarm, address
from tests.support.port_forwarding import forwarding, remote_operator
from tests.support.waiting import eventually

from swarmnet.cli.lab.daemons import Daemon

LAPTOP = "attacker"
"""The shared lab's host without daemons."""
SERVER = """
import os, socket, socketserver, threading
class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(f"{os.environ['RELEASE']} {self.request.getsockname()[0]}\\n".encode())
        self.request.recv(1)
for port, host in ((81, socket.gethostbyname(socket.gethostname())), (82, "::1"), (80, "127.0.0.1")):
    socketserver.TCPServer.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
    server = socketserver.ThreadingTCPServer((host, port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
threading.Event().wait()
"""
CLIENT = """
import socket, sys
with socket.create_connection(("127.0.0.1", sys.argv[1])) as sock:
    print(sock.recv(100).decode(), end="", flush=True)
    if sys.argv[2:]:
        sock.recv(1)
"""


@pytest.fixture(scope="module", autouse=True)
def _service(swarm):
    swarm.ask("network create --internal private")
    options = "--name db --network private --env RELEASE=1 --restart-condition none"
    check = (
        "--health-cmd 'busybox nc 127.0.0.1 80 -e true' --health-start-period 1m --health-start-interval 1s"
    )
    PatientSwarm(swarm.lab).ask(f"service create {options} {check} host python3 -c {shlex.quote(SERVER)}")


def greeting(swarm, host, forward):
    done = swarm.lab.run(host, ["python3", "-c", CLIENT, str(forward.port)])
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_new_connections_follow_an_update_and_a_leader_change(swarm, tmp_path):
    follower, heir = (row["Hostname"] for row in swarm.rows("node ls") if row["ManagerStatus"] == "Reachable")
    with forwarding(
        swarm.lab, LAPTOP, "db", 80, remote_operator(swarm, tmp_path / "ada", follower)
    ) as forward:
        assert greeting(swarm, LAPTOP, forward) == ["1", "127.0.0.1"]
        swarm.ask("service update --env-add RELEASE=2 db")
        assert greeting(swarm, LAPTOP, forward) == ["2", "127.0.0.1"]
        waiting = ["python3", "-c", CLIENT, str(forward.port), "wait"]
        for cut in (
            lambda: swarm.ask(f"raft transfer-leader {heir}"),
            lambda: os.kill(forward.pid, signal.SIGKILL),
        ):
            with swarm.lab.popen(LAPTOP, waiting, stdout=PIPE, stderr=PIPE, text=True) as client:
                assert client.stdout.readline() == "2 127.0.0.1\n"
                cut()
                assert "ConnectionResetError" in client.communicate()[1]


def test_listeners_on_the_tasks_address_and_on_ipv6_loopback_are_reached(swarm):
    (task,) = swarm.running_tasks("db")
    for port, bound in ((81, address(task)), (82, "::1")):
        with forwarding(swarm.lab, "m1", "db.1", port) as forward:
            assert greeting(swarm, "m1", forward)[1] == bound


def test_ended_connections_leave_no_descriptors_in_the_worker(swarm):
    (task,) = swarm.running_tasks("db")
    descriptors = Daemon.on(swarm.lab, task["Node"]).process() / "fd"
    before, count = len(os.listdir(descriptors)), 20
    burst = f"""
import socket, sys
for each in [socket.create_connection(("127.0.0.1", sys.argv[1])) for _ in range({count})]:
    assert each.recv(1)
"""
    with forwarding(swarm.lab, "m1", "db", 80) as forward:
        swarm.lab.run("m1", ["python3", "-c", burst, str(forward.port)]).check_returncode()
        eventually(lambda: len(os.listdir(descriptors)) < before + count // 2, "the descriptors are closed")


def test_read_only_client_is_refused_before_it_listens(swarm, tmp_path):
    reader = remote_operator(swarm, tmp_path / "viewer", "m2", "--read-only")
    done = swarm.lab.run(
        LAPTOP, ["env", *map("=".join, reader.items()), SWARMNET, "port-forward", "db", "80"]
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert "swarmnet-reader may not call" in done.stderr
