"""A task that nothing can replace keeps serving on an encrypted network while its worker is silent."""

import pytest
from tests.e2e.labs import address, sandbox_namespace
from tests.e2e.test_encrypted_swarm import PatientSwarm
from tests.e2e.test_rotation import key, ready, task_nodes
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.pinger import Pinger
from swarmnet.lab import running

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(1800)]


def fetch(host, port=80):
    return ["timeout", "20", "busybox", "wget", "-qO-", f"http://{host}:{port}/passwd"]


def test_kept_task_serves_and_replaced_one_is_dropped(tmp_path):
    with running(managers=1, workers=2, logs=tmp_path) as lab:
        swarm = PatientSwarm(lab)
        swarm.shorten_retire_grace()
        swarm.ask("network create --opt encrypted net")
        create, server = "service create -q --network net --name", "host busybox httpd -f -p 80 -h /etc"
        swarm.ask(f"{create} client --constraint node.hostname==w1 host sleep infinity")
        swarm.ask(f"{create} db --constraint node.hostname==w2 --publish 8080:80 {server}")
        swarm.ask(f"{create} web --replicas 2 {server}")
        swarm.ask("node wait")
        (client,), (db,) = map(swarm.running_tasks, ("client", "db"))
        (replaced,) = (each for each in swarm.running_tasks("web") if each["Node"] == "w2")
        assert swarm.reaches(client, replaced)

        def check():
            for name in "db", "tasks.db":
                swarm.as_task(client, fetch(name)).check_returncode()
            for host in "w1", "w2":
                lab.run("w1", fetch(lab.host(host).address, 8080)).check_returncode()
            assert address(replaced) not in swarm.addresses_of("tasks.web", client)
            assert not swarm.reaches(client, replaced)

        with Pinger(
            lab.network_namespace(lab.host("w1"), sandbox_namespace(client)), address(db), 20
        ) as pings:
            lab.partition(["w2"], ["m1"])
            eventually(lambda: task_nodes(swarm, "web") == ["w1", "w1"], "web is replaced")
            check()

            lab.pause("w2")
            lab.kill("w1")
            lab.start("w1")
            swarm.ask("service scale web=3")
            check()
            assert (ready(swarm), key(swarm, "net")["Epochs"]) == ({"w1"}, "1")

            lab.heal()
            lab.resume("w2")
            eventually(lambda: key(swarm, "net")["Epochs"] == "2", "the deferred rotation ends")
            check()
        assert pings.sent
        assert pings.lost == 0
        assert [each["ID"] for each in swarm.running_tasks("db")] == [db["ID"]]
