"""Real daemons carry encrypted traffic through a key rotation and a worker's restart."""

import pytest
from tests.e2e.labs import Swarm, address, run_cli_on, running, sandbox_namespace
from tests.waiting import eventually

from swarmnet.cli.lab.demo.pinger import Pinger

pytestmark = pytest.mark.kernel


@pytest.fixture(scope="module")
def web(tmp_path_factory):
    with running(tmp_path_factory.mktemp("logs"), "--managers", "1", "--workers", "2") as lab:
        swarm = Swarm(lab)
        swarm.shorten_retire_grace()
        swarm.ask("swarm update --dispatcher-heartbeat 30s")  # a restart must not count as a failure
        swarm.ask("network create --opt encrypted net")
        swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
        eventually(lambda: swarm.reaches(*swarm.running_tasks("web")), "the tasks reach each other")
        yield swarm


def pinger(swarm):
    client, server = swarm.running_tasks("web")
    namespace = swarm.lab.network_namespace(swarm.lab.host(client["Node"]), sandbox_namespace(client))
    return Pinger(namespace, address(server), 100)


def test_tasks_resolve_each_other(web):
    tasks = web.running_tasks("web")
    eventually(lambda: web.addresses_of("tasks.web", tasks[0]) == set(map(address, tasks)), "both resolve")


def test_rotation_loses_no_packet_and_traffic_stays_encrypted(web):
    with pinger(web) as pings:
        web.ask("key rotate")
    assert pings.sent > 0
    assert pings.lost == 0
    assert {row["Epoch"] for row in web.rows("key ls")} == {"2"}
    assert sum(line.endswith(" encrypted") for line in web.ask("encryption verify net").splitlines()) == 2


def test_worker_restart_loses_no_packet(web):
    with pinger(web) as pings:
        web.lab.kill_daemon("w1")
        web.lab.start_daemon(web.lab.host("w1"))
        eventually(lambda: " active" in run_cli_on(web.lab, "w1", "info").out, "the worker is back")
        web.ask("key rotate --network net")
    assert pings.sent > 0
    assert pings.lost == 0
