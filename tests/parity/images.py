"""The compared images: busybox, the probe, and the files that common images have."""

import hashlib
import json
import struct
import tarfile
from functools import cache
from pathlib import Path
from typing import Any, Final

from tests.unit.image_layouts import Layout, file, folder, link, packed

BUILT_AT: Final = 1_600_000_000
"""The time of every file in an image."""
_APPLETS: Final = "cat id sh sleep true"
_PASSWD: Final = (
    b"root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\nnonroot:x:65532:65532::/home/nonroot:\n"
)
_GROUP: Final = b"root:x:0:\nwheel:x:10:root\nstaff:x:50:app\napp:x:1000:\nnonroot:x:65532:\n"
_NET_BIND_SERVICE: Final = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
Entry = tuple[tarfile.TarInfo, bytes]


def _owned(entry: Entry, user: int) -> Entry:
    entry[0].uid = entry[0].gid = user
    return entry


def _pipe(name: str) -> Entry:
    info = tarfile.TarInfo(name)
    info.type, info.mode = tarfile.FIFOTYPE, 0o666
    return info, b""


def _hard_link(name: str, target: str, mode: int) -> Entry:
    info, content = link(name, target, tarfile.LNKTYPE)
    info.mode = mode
    return info, content


def _capable(entry: Entry) -> Entry:
    entry[0].pax_headers = {"SCHILY.xattr.security.capability": _NET_BIND_SERVICE.decode()}
    return entry


def _layer(*entries: Entry) -> bytes:
    for info, _ in entries:
        info.mtime = BUILT_AT
    return packed(list(entries))


@cache
def _scratch() -> bytes:
    """Return the layer of an image that has no /run, /tmp or /etc."""
    return _layer(
        folder("bin"),
        file("bin/busybox", Path("/bin/busybox").read_bytes(), 0o755),
        *(link(f"bin/{each}", "busybox") for each in _APPLETS.split()),
        file("bin/probe", Path(__file__).with_name("probe.sh").read_bytes(), 0o755),
        file("bin/entry", b'#!/bin/sh\nexport THROUGH=entry\nexec "$@"\n', 0o755),
        file("bin/other-shell", b'#!/bin/sh\nexport THROUGH=other-shell\nexec sh "$@"\n', 0o755),
    )


@cache
def _distribution() -> bytes:
    return _layer(
        *map(folder, ("etc", "etc/app", "home", "opt", "opt/old", "run", "var", "var/lib", "var/log")),
        folder("tmp", 0o1777),
        folder("root", 0o700),
        link("var/run", "/run"),
        file("etc/passwd", _PASSWD),
        file("etc/group", _GROUP),
        file("etc/shadow", b"private", 0o600),
        file("etc/hosts", b"10.0.0.9 from-the-build\n"),
        file("etc/motd"),
        file("opt/old/file"),
        _owned(folder("home/app", 0o750), 1000),
        _owned(folder("home/nonroot", 0o700), 65532),
    )


@cache
def _application() -> bytes:
    return _layer(
        *map(
            folder, ("docker-entrypoint.d", "etc", "opt", "opt/old", "opt/capable", "run", "var", "var/lib")
        ),
        *map(folder, ("var/log", "var/log/app")),
        file("etc/.wh.motd", b""),
        file("opt/old/.wh..wh..opq", b""),
        file("docker-entrypoint.d/10-own", b"#!/bin/sh\necho own hook\n", 0o755),
        link("var/log/app/access.log", "/dev/stdout"),
        link("var/log/app/error.log", "/dev/stderr"),
        link("var/log/app/debug.log", "/dev/null"),
        _pipe("var/log/cron.log"),
        _owned(folder("run/app"), 1000),
        _owned(folder("var/lib/app", 0o750), 1000),
        _owned(file("var/lib/app/seed", b"seed", 0o640), 1000),
        file("var/lib/app/setuid", mode=0o4755),
        _hard_link("var/lib/app/hard-link", "var/lib/app/setuid", 0o4755),
        _capable(file("opt/capable/grep", Path("/bin/busybox").read_bytes(), 0o755)),
    )


def _layers(*, is_bare: bool) -> list[bytes]:
    return [_scratch()] if is_bare else [_scratch(), _distribution(), _application()]


def _document(settings: dict[str, Any], layers: list[bytes]) -> bytes:
    diff_ids = [f"sha256:{hashlib.sha256(each).hexdigest()}" for each in layers]
    rootfs = {"type": "layers", "diff_ids": diff_ids}
    return json.dumps({"os": "linux", "architecture": "amd64", "config": settings, "rootfs": rootfs}).encode()


def saved(name: str, settings: dict[str, Any], *, is_bare: bool) -> bytes:
    """Return the image as an archive for `docker load`."""
    layers = _layers(is_bare=is_bare)
    files = {f"{number}.tar": each for number, each in enumerate(layers)}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": list(files)}]
    files |= {"config.json": _document(settings, layers), "manifest.json": json.dumps(manifest).encode()}
    return packed([file(*each) for each in files.items()])


def store(path: Path, settings: dict[str, Any], *, is_bare: bool) -> None:
    """Write the image as a directory of a worker's image store."""
    layout, layers = Layout(path), _layers(is_bare=is_bare)
    described = [
        layout.blob(each) | {"mediaType": "application/vnd.oci.image.layer.v1.tar"} for each in layers
    ]
    config = layout.blob(_document(settings, layers))
    manifest = layout.blob(json.dumps({"config": config, "layers": described}).encode())
    (path / "index.json").write_text(json.dumps({"manifests": [manifest]}))
