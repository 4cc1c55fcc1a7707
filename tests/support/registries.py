"""Registries for tests, on loopback or inside a lab: Debian's docker-registry and its images."""

import hashlib
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from tests.support.waiting import eventually
from tests.unit.image_layouts import Layer, file, folder, link, packed

from swarmnet.host.registry import settings
from swarmnet.worker.orchestrator.images.oci import this_architecture

Descriptor = dict[str, Any]

_PORTS = count(5017)


class Storage:
    """One repository in the storage directory of docker-registry, written directly instead of pushed."""

    def __init__(self, root: Path, repository: str) -> None:
        self._blobs = root / "docker/registry/v2/blobs/sha256"
        self._repository = root / "docker/registry/v2/repositories" / repository

    def path(self, digest: str) -> Path:
        name = digest.removeprefix("sha256:")
        return self._blobs / name[:2] / name / "data"

    def image(
        self, *layers: bytes, config: Mapping[str, Any] | None = None, architecture: str = ""
    ) -> Descriptor:
        """Add an image of uncompressed layers, and return its entry for an index."""
        platform = {"os": "linux", "architecture": architecture or this_architecture()}
        described = [self.blob("layer.v1.tar", each) for each in layers]
        rootfs = {"type": "layers", "diff_ids": [each["digest"] for each in described]}
        raw = json.dumps({**platform, "config": config or {}, "rootfs": rootfs}).encode()
        manifest = self.manifest(
            "manifest.v1+json", config=self.blob("config.v1+json", raw), layers=described
        )
        return {**manifest, "platform": platform}

    def index(self, *images: Descriptor) -> Descriptor:
        return self.manifest("index.v1+json", manifests=images)

    def tag(self, name: str, target: Descriptor) -> str:
        """Point a tag at an image or index, and return its digest."""
        _write(self._repository / f"_manifests/tags/{name}/current/link", target["digest"].encode())
        return str(target["digest"])

    def manifest(self, kind: str, **fields: object) -> Descriptor:
        content = {"schemaVersion": 2, "mediaType": f"application/vnd.oci.image.{kind}", **fields}
        return self.blob(kind, json.dumps(content).encode(), "_manifests/revisions")

    def blob(self, kind: str, content: bytes, links: str = "_layers") -> Descriptor:
        digest = digest_of(content)
        _write(self.path(digest), content)
        _write(self._repository / links / digest.replace(":", "/") / "link", digest.encode())
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(content)}


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def busybox() -> Layer:
    """Return a layer with a static busybox, whose shell runs the other tools without links to them."""
    return [
        folder("bin"),
        file("bin/busybox", Path("/bin/busybox").read_bytes(), 0o755),
        link("bin/sh", "busybox"),
    ]


def add_web_server(root: Path) -> None:
    """Store a small web server as Docker Hub's `nginx`, for tests of the README. It writes to its root."""
    storage = Storage(root, "library/nginx")
    config = {"Cmd": ["sh", "-ec", "mkdir /site; hostname >/site/index.html; exec busybox httpd -f -h /site"]}
    storage.tag("latest", storage.image(packed(busybox()), config=config))


def password_auth(root: Path) -> object:
    """Return the registry's `auth` setting for the user `me` with the password `correct horse`."""
    _write(root / "users", b"me:$2a$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e")
    return {"htpasswd": {"realm": "test", "path": str(root / "users")}}


def configuration(root: Path, address: str, tls: Mapping[str, object] | None = None, **more: object) -> str:
    storage = {"filesystem": {"rootdirectory": str(root)}}
    http = {"addr": address, "tls": tls or {}}
    return json.dumps({"version": "0.1", "storage": storage, "http": http, **more})


def start(root: Path, address: str, popen: Callable[..., Any], **options: Any) -> tuple[Any, str]:
    """Start docker-registry on the storage directory `root`, and return its process and its host:port."""
    _write(root / "config.yml", configuration(root, address, **options).encode())
    with (root / "log").open("w") as log:
        process = popen(["docker-registry", "serve", str(root / "config.yml")], stdout=log, stderr=log)

    def addresses() -> list[str]:
        assert process.poll() is None, (root / "log").read_text()
        return re.findall(r"listening on ([\d.:]+)", (root / "log").read_text())

    eventually(addresses, "the registry listens")
    return process, addresses()[0]


@contextmanager
def serving(
    root: Path, address: str = "127.0.0.1:0", popen: Callable[..., Any] = subprocess.Popen, **options: Any
) -> Iterator[str]:
    """Run docker-registry for the block, and yield its host:port. In a lab, it ends with the lab."""
    process, bound = start(root, address, popen, **options)
    with process:
        try:
            yield bound
        finally:
            process.kill()


def address_in_shared_lab() -> str:
    """Return a loopback address that no earlier test has used, because its registries may still run."""
    return f"127.0.0.1:{next(_PORTS)}"


def use_lab_mirror(monkeypatch: pytest.MonkeyPatch) -> str:
    """Make labs that start from now on use a registry on host m1 as Docker Hub, and return its address."""
    address = "10.133.0.11:5000"
    for variable in (settings.MIRROR, settings.ALLOWED, settings.INSECURE):
        monkeypatch.setenv(variable, address)
    return address


if __name__ == "__main__":  # for tests/install/try-units
    add_web_server(Path(sys.argv[1]))
    Path(sys.argv[1], "config.yml").write_text(configuration(Path(), "127.0.0.1:5000"))
