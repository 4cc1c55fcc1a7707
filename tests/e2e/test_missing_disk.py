"""A database whose disk is not mounted after a reboot."""

from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running


def test_database_waits_for_its_disk(tmp_path):
    disk, mount_point, logs = folders = [tmp_path / each for each in ("disk", "mount-point", "logs")]
    for folder in folders:
        folder.mkdir()
    disk.chmod(0o777)
    mount = ["mount", "--bind", str(disk), str(mount_point)]
    with running(managers=1, workers=1, logs=logs) as lab:
        swarm = Swarm(lab)
        swarm.ask("swarm update --dispatcher-heartbeat 60s")
        lab.run("w1", mount).check_returncode()
        create = f"swarmnet service create --name db --stateful --mount type=bind,src={mount_point},dst=/srv"
        program = "echo >> /srv/starts; exec sleep 1d"
        lab.run("m1", [*create.split(), "host", "sh", "-c", program]).check_returncode()
        saved = ["grep", "-q", "db", "/var/lib/swarmnet/worker/volume-users"]
        eventually(lambda: not lab.run("w1", saved).returncode, "the worker has recorded the mount")

        lab.shutdown("w1")
        lab.boot("w1")
        eventually(lambda: "nothing is mounted on" in run_cli_on(lab, "m1", "status").out, "status says why")
        (copied := mount_point / "first-file").touch()
        eventually(
            lambda: "files that are there" in run_cli_on(lab, "m1", "status").out, "it goes on waiting"
        )
        lab.run("w1", mount).check_returncode()
        eventually(lambda: (disk / "starts").read_text() == "\n\n", "the database starts on its disk")
        assert list(mount_point.iterdir()) == [copied]
