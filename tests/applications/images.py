"""Images from the layers of `build-images`, and PostgreSQL's clients from the same layers."""

import json
import subprocess
from hashlib import sha256
from pathlib import Path
from typing import Any

from tests.support import registries
from tests.unit.image_layouts import Layout, file, packed

LAYERS = Path(__file__).parents[2] / "out/applications"
IMAGES: dict[str, dict[str, Any]] = {
    "nginx": {"Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT"},
    "postgres": {
        "Entrypoint": ["/entrypoint"],
        "Cmd": ["postgres", "-c", "listen_addresses=*"],
        "Env": ["PATH=/usr/lib/postgresql/bin:/usr/bin", "PGDATA=/var/lib/postgresql/data"],
        "Volumes": {"/var/lib/postgresql/data": {}},
        "StopSignal": "SIGINT",
        "Healthcheck": {"Test": ["CMD", "pg_isready", "-U", "postgres"], "StartPeriod": 600 * 10**9},
    },
    "etcd": {"Cmd": ["etcd", "--data-dir", "/data"], "Volumes": {"/data": {}}},
}
_MEMBER = "etcd-{{.Task.Slot}}"
_ETCD = {
    "NAME": _MEMBER,
    "INITIAL_CLUSTER": ",".join(f"etcd-{slot}=http://etcd-{slot}:2380" for slot in (1, 2, 3)),
    "INITIAL_ADVERTISE_PEER_URLS": f"http://{_MEMBER}:2380",
    "ADVERTISE_CLIENT_URLS": f"http://{_MEMBER}:2379",
    "LISTEN_PEER_URLS": "http://0.0.0.0:2380",
    "LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
    "HEARTBEAT_INTERVAL": "500",
    "ELECTION_TIMEOUT": "5000",
}
ETCD_OPTIONS = "--health-cmd 'etcdctl endpoint health' " + " ".join(
    f"--env ETCD_{name}={value}" for name, value in _ETCD.items()
)
"""The options of a service `etcd` with three replicas. Its health check passes only with a quorum."""


def write_layout(folder: Path, name: str) -> None:
    """Write an image as an OCI layout, for `swarmnet image load`."""
    layout, kind = Layout(folder), {"mediaType": "application/vnd.oci.image.layer.v1.tar"}
    layers = (layout.blob((LAYERS / f"{each}.tar").read_bytes()) | kind for each in ("base", name))
    layout.finish(*layers, config=IMAGES[name])


def write_archive(path: Path, name: str) -> None:
    """Write an image as `docker save` does, for `docker load` and `swarmnet image load`."""
    layers = {f"{each}.tar": (LAYERS / f"{each}.tar").read_bytes() for each in ("base", name)}
    root = {"type": "layers", "diff_ids": [f"sha256:{sha256(each).hexdigest()}" for each in layers.values()]}
    config = {"architecture": "amd64", "os": "linux", "config": IMAGES[name], "rootfs": root}
    manifest = [{"Config": "config.json", "RepoTags": [f"{name}:latest"], "Layers": list(layers)}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    path.write_bytes(packed([file(*each) for each in (layers | documents).items()]))


def store(folder: Path, name: str) -> None:
    """Add an image to the storage of a registry."""
    storage = registries.Storage(folder, f"library/{name}")
    layers = ((LAYERS / f"{each}.tar").read_bytes() for each in ("base", name))
    storage.tag("latest", storage.index(storage.image(*layers, config=IMAGES[name])))


class PostgresClient:
    """psql and pg_dump of the server's release, unpacked in a new directory."""

    def __init__(self, root: Path) -> None:
        self._root = root
        root.mkdir()
        for layer in ("base", "postgres"):
            subprocess.run(["tar", "-xf", LAYERS / f"{layer}.tar", "-C", root], check=True)

    def command(self, program: str, port: int, host: str = "127.0.0.1") -> list[str]:
        server = f"host={host} port={port} user=postgres"
        return ["chroot", str(self._root), f"/usr/lib/postgresql/bin/{program}", "-d", server]
