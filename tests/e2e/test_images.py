"""Services of images that are loaded from an archive, or pulled from a registry."""

import gzip
import json
import re
import secrets
import subprocess
from base64 import b64encode
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.registries import (
    Storage,
    address_in_shared_lab,
    busybox,
    digest_of,
    password_auth,
    serving,
)
from tests.support.waiting import eventually
from tests.unit.image_layouts import file, packed

from swarmnet.worker.orchestrator.images.oci import this_architecture


def _image_archive(name: str, seconds: str = "9876544") -> bytes:
    """Return a `docker save NAME | gzip` archive of an image with `sleep`, larger than one upload chunk."""
    libraries = subprocess.run(["ldd", "/bin/sleep"], capture_output=True, text=True, check=True).stdout
    needed = ["/bin/sleep", *re.findall(r"(/\S+)", libraries)]
    files = [file(each.lstrip("/"), Path(each).read_bytes(), 0o755) for each in needed]
    layer = packed([*files, file("large", secrets.token_bytes(3 << 20))])
    config = {"architecture": this_architecture(), "config": {"Cmd": ["/bin/sleep", seconds]}}
    manifest = [{"Config": "c.json", "RepoTags": [name], "Layers": ["a/layer.tar"]}]
    metadata = [
        file("c.json", json.dumps(config).encode()),
        file("manifest.json", json.dumps(manifest).encode()),
    ]
    return gzip.compress(packed([file("a/layer.tar", layer), *metadata]), 1)


def test_image_is_loaded_on_all_nodes_run_and_removed(swarm: Swarm, tmp_path: Path) -> None:
    archive = tmp_path / "app.tar.gz"
    archive.write_bytes(_image_archive("registry.example/app:latest"))
    loaded = swarm.ask(f"image load --all {archive}")
    assert loaded == "Loaded image: registry.example/app:latest on w1, w2, w3\n"
    swarm.ask("service create -q --name app --replicas 6 registry.example/app")  # waits until all run
    (image,) = swarm.rows("image ls")
    assert (image["Nodes"], image["Tasks"].count("app.")) == ("w1, w2, w3", 6)

    def tasks_after_update():
        swarm.ask("service update -q --update-parallelism 0 --image registry.example/app app")
        return {each["ID"] for each in swarm.running_tasks("app")}

    first = tasks_after_update()
    assert tasks_after_update() == first
    archive.write_bytes(_image_archive("registry.example/app:latest", "9876545"))
    swarm.ask(f"image load --all {archive}")
    assert tasks_after_update().isdisjoint(first)
    swarm.ask("service rm app")
    store = "/var/lib/swarmnet/worker/store"
    eventually(lambda: not swarm.rows("image ls")[0]["Tasks"], "the tasks have ended")
    swarm.ask("image rm registry.example/app")
    assert not swarm.rows("image ls")
    assert swarm.lab.run("w1", ["ls", "-A", store]).stdout == ""


def test_tasks_pull_the_digest_that_the_tag_had_at_creation(
    swarm: Swarm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, storage = address_in_shared_lab(), Storage(tmp_path, "app")
    login = {"auths": {address: {"auth": b64encode(b"me:correct horse").decode()}}}
    (tmp_path / "config.json").write_text(json.dumps(login))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))

    def push(version: bytes) -> None:
        storage.tag("latest", storage.image(packed([*busybox(), file("version", version)])))

    with ExitStack() as stack:
        for host in swarm.lab.hosts:
            stack.enter_context(
                serving(tmp_path, address, partial(swarm.lab.popen, host.name), auth=password_auth(tmp_path))
            )
        push(b"old")
        swarm.ask(
            f"service create -d --name app --replicas 0 --with-registry-auth {address}/app busybox sleep 600"
        )
        push(b"new")
        swarm.ask("service scale app=1")
        assert swarm.ask("exec app.1 busybox cat /version") == "old"
        swarm.ask(f"service update -d --image {address}/app --health-cmd false --health-start-period 10m app")
        eventually(lambda: "Starting" in swarm.ask("service ps app"), "the new task's process runs")
        assert swarm.ask("exec app.1 busybox cat /version") == "new"
    assert [row["Name"].partition("@")[0] for row in swarm.rows("image ls")] == [f"{address}/app"] * 2
    swarm.ask("service rm app")
    eventually(lambda: not any(row["Tasks"] for row in swarm.rows("image ls")), "the tasks have ended")
    swarm.ask(f"image rm {address}/app")
    assert not swarm.rows("image ls")


def test_task_keeps_serving_while_its_successor_cannot_start(
    swarm: Swarm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, storage = address_in_shared_lab(), Storage(tmp_path, "app")
    login = {"auths": {address: {"auth": b64encode(b"me:correct horse").decode()}}}
    (tmp_path / "config.json").write_text(json.dumps(login))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    layers = {tag: packed([*busybox(), file("version", tag.encode())]) for tag in ("old", "new", "broken")}
    for tag, layer in layers.items():
        storage.tag(tag, storage.image(layer))
    storage.path(digest_of(layers["broken"])).unlink()

    def running() -> list[str]:
        return [task["ID"] for task in swarm.running_tasks("app")]

    with ExitStack() as stack:
        for host in swarm.lab.hosts:
            stack.enter_context(
                serving(tmp_path, address, partial(swarm.lab.popen, host.name), auth=password_auth(tmp_path))
            )
        options = "--name app --update-monitor 1s --rollback-monitor 1s --with-registry-auth"
        swarm.ask(f"service create -q {options} {address}/app:old busybox sleep 600")
        first = running()

        failed = run_cli_on(swarm.lab, "m1", "service update --log-driver gelf app")
        reason = "no log driver 'gelf' for process tasks"
        assert (failed.status, reason in failed.err) == (1, True)
        eventually(lambda: reason in run_cli_on(swarm.lab, "m1", "status").out, "status says why")
        assert "`swarmnet service rollback app`" in run_cli_on(swarm.lab, "m1", "status").out
        assert reason in swarm.ask("service ps --no-trunc app")
        swarm.ask("service rollback -q app")
        assert running() == first

        failed = run_cli_on(swarm.lab, "m1", f"service update --image {address}/app:broken app")
        assert (failed.status, "update paused" in failed.err) == (1, True)
        assert "cannot pull image" in swarm.ask("service ps --no-trunc app")
        assert running() == first

        assert "has its image" in swarm.ask(f"service update --image {address}/app:new app")
        assert swarm.ask("exec app.1 busybox cat /version") == "new"
    swarm.ask("service rm app")
    eventually(lambda: not any(row["Tasks"] for row in swarm.rows("image ls")), "the tasks have ended")
    swarm.ask(f"image rm {address}/app:old {address}/app:new")
