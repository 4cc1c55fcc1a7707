"""Load an image from an archive onto every node and run a service from it."""

from __future__ import annotations

import gzip
import json
import re
import secrets
import subprocess
from pathlib import Path

from tests.e2e.labs import Swarm, eventually
from tests.unit.image_layouts import file, packed

from swarmnet.worker.orchestrator.images.oci import this_architecture


def _image_archive(name: str) -> bytes:
    """Return a `docker save NAME | gzip` archive of an image with `sleep`, larger than one upload chunk."""
    libraries = subprocess.run(["ldd", "/bin/sleep"], capture_output=True, text=True, check=True).stdout
    needed = ["/bin/sleep", *re.findall(r"(/\S+)", libraries)]
    files = [file(each.lstrip("/"), Path(each).read_bytes(), 0o755) for each in needed]
    layer = packed([*files, file("large", secrets.token_bytes(3 << 20))])
    config = {"architecture": this_architecture(), "config": {"Cmd": ["/bin/sleep", "9876544"]}}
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
    swarm.ask("service rm app")
    store = "/var/lib/swarmnet/worker/store"
    eventually(lambda: not swarm.rows("image ls")[0]["Tasks"], "the tasks have ended")
    swarm.ask("image rm registry.example/app")
    assert not swarm.rows("image ls")
    assert swarm.lab.run("w1", ["ls", "-A", store]).stdout == ""
