"""Builders of image layers and OCI layouts for tests."""

import gzip
import hashlib
import io
import json
import tarfile
from pathlib import Path
from typing import Any

Layer = list[tuple[tarfile.TarInfo, bytes]]


def file(name: str, content: bytes = b"x", mode: int = 0o644) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.size, info.mode = len(content), mode
    return info, content


def folder(name: str, mode: int = 0o755) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type, info.mode = tarfile.DIRTYPE, mode
    return info, b""


def link(name: str, target: str, kind: bytes = tarfile.SYMTYPE) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = kind, target
    return info, b""


def pipe(name: str, mode: int = 0o666) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type, info.mode = tarfile.FIFOTYPE, mode
    return info, b""


def device(name: str, major: int, minor: int) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type, info.devmajor, info.devminor = tarfile.CHRTYPE, major, minor
    return info, b""


def packed(entries: Layer) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for info, content in entries:
            archive.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


class Layout:
    """A builder of an OCI image layout at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        (path / "blobs/sha256").mkdir(parents=True)
        (path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    def blob(self, raw: bytes) -> dict[str, Any]:
        digest = hashlib.sha256(raw).hexdigest()
        (self.path / "blobs/sha256" / digest).write_bytes(raw)
        return {"digest": f"sha256:{digest}", "size": len(raw)}

    def layer(self, entries: Layer, *, compressed: bool = True) -> dict[str, Any]:
        raw = gzip.compress(packed(entries), 1) if compressed else packed(entries)
        kind = "application/vnd.oci.image.layer.v1.tar" + ("+gzip" if compressed else "")
        return self.blob(raw) | {"mediaType": kind}

    def finish(self, *layers: dict[str, Any], config: dict[str, Any] | None = None) -> None:
        described = self.blob(json.dumps({"config": config or {}}).encode())
        manifest = self.blob(json.dumps({"config": described, "layers": layers}).encode())
        (self.path / "index.json").write_text(json.dumps({"manifests": [manifest]}))
