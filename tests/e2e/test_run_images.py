"""`swarmnet run` with a registry image, and the way from a task to its host."""

import shutil
from functools import partial
from pathlib import Path

from tests.e2e.labs import Swarm
from tests.support.registries import Storage, busybox, serving
from tests.support.waiting import eventually
from tests.unit.image_layouts import packed


def test_run_pulls_and_then_falls_back_to_its_copy(swarm: Swarm, tmp_path: Path) -> None:
    storage = Storage(tmp_path, "app")
    storage.tag("latest", storage.image(packed(busybox())))
    swarm.ask("network create --attachable pulling")
    with serving(tmp_path, popen=partial(swarm.lab.popen, "w1")) as address:  # out of the managers' reach
        run = f"swarmnet run --network pulling --add-host gw.test:host-gateway {address}/app busybox".split()
        routes = swarm.lab.run("w1", [*run, "ip", "route"]).stdout
    gateway = routes.partition("default via ")[2].split()[0]
    shutil.rmtree(tmp_path / "docker")  # the registry runs until the lab ends
    script = "busybox cat /etc/hosts; busybox nslookup gw.test"
    again = swarm.lab.run("w1", [*run, "sh", "-c", script])
    assert "Using the last known digest" in again.stderr
    assert f"{gateway}\tgw.test\n" in again.stdout
    assert f"Address: {gateway}\n" in again.stdout
    eventually(lambda: not any(row["Tasks"] for row in swarm.rows("image ls")), "the commands have ended")
    swarm.ask(f"image rm {address}/app")
