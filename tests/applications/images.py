"""Images from the layers of `build-images`, and PostgreSQL's clients from the same layers."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

from tests import registries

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
