"""Real daemons carry encrypted traffic through a key rotation and a worker's restart."""

from contextlib import contextmanager

import pytest
from tests.e2e.labs import PatientSwarm, address, run_cli_on, sandbox_namespace
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.pinger import Pinger
from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.lab import running

pytestmark = pytest.mark.kernel


@pytest.fixture(scope="module")
def web(tmp_path_factory):
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        swarm = PatientSwarm(lab)
        swarm.ask("swarm update --dispatcher-heartbeat 60s")  # a restart must not count as a failure
        eventually(lambda: swarm.shorten_retire_grace() is None, ignoring=(OutcomeUnknown, Unavailable))
        swarm.ask("network create --opt encrypted net")
        swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
        eventually(lambda: len(swarm.running_tasks("web")) == 2, "both tasks run")
        eventually(lambda: swarm.reaches(*swarm.running_tasks("web")), "the tasks reach each other")
        yield swarm


def pinger(swarm):
    client, server = swarm.running_tasks("web")
    namespace = swarm.lab.network_namespace(swarm.lab.host(client["Node"]), sandbox_namespace(client))
    return Pinger(namespace, address(server), 100)


@contextmanager
def no_ping_lost(swarm):
    """Ping from one task to the other before, during and after the block, and assert that none is lost."""
    with pinger(swarm) as pings:
        eventually(lambda: pings.answered, "a ping is answered")
        before = pings.sent
        yield
        after = pings.sent
        eventually(lambda: pings.sent > after, "another ping is sent")
    assert after > before
    assert pings.lost == 0


def test_tasks_resolve_each_other(web):
    tasks = web.running_tasks("web")
    eventually(lambda: web.addresses_of("tasks.web", tasks[0]) == set(map(address, tasks)), "both resolve")


def test_rotation_loses_no_packet_and_traffic_stays_encrypted(web):
    with no_ping_lost(web):
        web.ask("key rotate")
    assert min(int(row["Epoch"]) for row in web.rows("key ls")) >= 2
    assert sum(line.endswith(" encrypted") for line in web.ask("encryption verify net").splitlines()) == 2


def test_worker_restart_loses_no_packet(web):
    with no_ping_lost(web):
        web.lab.kill("w1")
        web.lab.start("w1")
        eventually(lambda: " active" in run_cli_on(web.lab, "w1", "info").out, "the worker is back")
        web.ask("key rotate --network net")
