"""A single writer of shared storage is replaced after a power cut, but not while its host runs."""

from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.lab import running


def test_stopped_worker_makes_no_second_writer(tmp_path):
    server, cluster = tmp_path / "server", tmp_path / "cluster"
    for each in server, cluster:
        each.mkdir()
        each.chmod(0o777)
    with running(managers=1, workers=2) as lab:
        swarm = Swarm(lab)

        def hosts_of(service):
            return [each["Node"] for each in swarm.running_tasks(service)]

        for host in "w1", "w2":  # a FUSE mount stands for NFS
            lab.run(host, ["bindfs", "-o", "allow_other", str(server), str(cluster)]).check_returncode()
        swarm.ask("node update --availability pause w2")
        swarm.ask(f"service create -q --name db --mount type=bind,src={cluster},dst=/srv host sleep infinity")
        swarm.ask("service create -q --name web host sleep infinity")
        swarm.ask("node update --availability active w2")
        swarm.ask("swarm update --dispatcher-heartbeat 2s")

        lab.partition(["w1"], ["managers"])  # so that w2 has to probe
        lab.stop("w1")
        eventually(lambda: hosts_of("web") == ["w2"], "the service without data has moved")
        assert "w2" not in {each["Node"] for each in swarm.rows("service ps db")}

        lab.power_off("w1")
        eventually(lambda: hosts_of("db") == ["w2"], "the writer has moved")
