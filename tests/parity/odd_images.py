"""Images that unusual builders write, and that Docker runs. Each prints its settings and its files in /odd.

Every layer has content of its own, because an engine does not read one that it has already unpacked.
"""

import gzip
import json
import tarfile
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from tests.support.registries import Descriptor, Storage, busybox, digest_of
from tests.unit.image_layouts import Layer, device, file, folder, link, packed

_SHOW: Final = rb"""#!/bin/sh
{
    echo "arguments: $*, user: $(id -u), groups: $(id -G), directory: $(pwd)"
    tr '\0' '\n' </proc/$$/environ | grep -v -e ^HOSTNAME= -e ^SWARMNET_ | sort
    find /odd | sort | while read -r path; do
        echo $(stat -c '%N %F %a %u:%g' "$path"; test -f "$path" && stat -c %h "$path" && cat "$path")
    done
} | awk '{ print "line " NR "\t" $0 }'
"""
_GZIP: Final = "layer.v1.tar+gzip"


class _Packed(NamedTuple):
    """A layer's tar archive, its form in the registry, and its media type."""

    tar: bytes
    pack: Callable[[bytes], bytes] = gzip.compress
    kind: str = _GZIP


def _image(storage: Storage, *layers: Layer | _Packed, **fields: Any) -> Descriptor:
    """Add an image whose configuration has these fields, or else usual ones."""
    base = [*busybox(), file("bin/show", _SHOW, 0o755), folder("odd")]
    forms = [each if isinstance(each, _Packed) else _Packed(packed(each)) for each in (base, *layers)]
    rootfs = {"type": "layers", "diff_ids": [digest_of(each.tar) for each in forms]}
    usual = {"os": "linux", "architecture": "amd64"} | (
        {} if "Config" in fields else {"config": {"Cmd": ["show"]}}
    )
    config = storage.blob("config.v1+json", json.dumps(usual | fields | {"rootfs": rootfs}).encode())
    described = [storage.blob(each.kind, each.pack(each.tar)) for each in forms]
    return storage.manifest("manifest.v1+json", config=config, layers=described)


def _for(architecture: str, **more: str) -> Descriptor:
    return {"platform": {"os": "linux", "architecture": architecture, **more}}


def _cross_built(storage: Storage) -> Descriptor:
    """The configurations name the builder's architecture, and the right variant is the last entry."""
    right, wrong = (
        _image(storage, [file(f"odd/{each}")], architecture="arm64") for each in ("right", "wrong")
    )
    kind = {"artifactType": "application/spdx+json"}
    artifact = storage.manifest("manifest.v1+json", config=storage.blob("empty", b"{}"), layers=[], **kind)
    others = (artifact | kind, wrong, wrong | _for("arm64"), wrong | _for("amd64", variant="v4"))
    return storage.index(*others, right | _for("amd64"))


def _kernels_architecture_name(storage: Storage) -> Descriptor:
    return storage.index(_image(storage, [file("odd/named")], architecture="x86_64") | _for("x86_64"))


def _archives(storage: Storage) -> Descriptor:
    def tar(name: str) -> bytes:
        return packed([file(f"odd/{name}", b"data")])

    return _image(
        storage,
        _Packed(tar("unpadded")[: tarfile.BLOCKSIZE + 4]),
        _Packed(tar("half-padded")[: tarfile.BLOCKSIZE + 100]),
        _Packed(tar("no-end-marker")[: 2 * tarfile.BLOCKSIZE]),
        _Packed(tar("data-after-the-end") + b"junk" * 300),
        _Packed(tar("two-members"), lambda raw: gzip.compress(raw[:700]) + gzip.compress(raw[700:])),
        _Packed(tar("not-compressed"), bytes),
        _Packed(tar("nondistributable"), kind="layer.nondistributable.v1.tar+gzip"),
        [],
        repeated := [file("odd/repeated")],
        repeated,
    )


def _entries(storage: Storage) -> Descriptor:
    lower = [
        folder("./", 0o700),
        *map(file, ("/odd/absolute", "./odd//a/./b", "odd/none/../c", "odd/ü ß", f"odd/{'long' * 50}")),
        *map(file, ("odd/becomes-a-parent", "odd/becomes-a-directory", "odd/deleted", "odd/replaced")),
        link("odd/keeps-its-content", "odd/replaced", tarfile.LNKTYPE),
        folder("odd/becomes-a-file"),
        file("odd/becomes-a-file/old"),
    ]
    upper = [
        file("odd/becomes-a-parent/child"),
        folder("odd/becomes-a-directory"),
        file("odd/becomes-a-file"),
        file("odd/replaced", b"new"),
        file("odd/.wh.missing", b""),
        device("odd/deleted", 0, 0),  # overlayfs's own whiteout
        device("dev/null", 1, 3),
        link("dev/also-null", "dev/null", tarfile.LNKTYPE),
        folder(".wh..wh.plnk"),  # where aufs keeps the targets of hard links
        file(".wh..wh.plnk/1.2", b"aufs"),
        link("odd/from-aufs", ".wh..wh.plnk/1.2", tarfile.LNKTYPE),
    ]
    return _image(storage, lower, upper)


def _settings(storage: Storage) -> Descriptor:
    """The fields are in another case or null, and the tables have comments and stray white space."""
    tables = [
        file("etc/passwd", b"# users\n\n  app:x:7:8::/home/app:/bin/sh\r\n"),
        file("etc/group", b"#old:x:5:app\ndos:x:9:other,app\r\nspaced:x:10:app \n"),
    ]
    variables = ["TWICE=1", "TWICE=2", "EMPTY=", "EQUALS==", "TWO WORDS=1", "BARE", "", "HOME="]
    settings = {"cmd": ["./show", "one"], "env": variables, "user": "007", "workingdir": "/odd/../bin/"}
    nulls = dict.fromkeys(("Entrypoint", "Volumes", "Labels", "Healthcheck", "StopSignal"))
    return _image(storage, tables, Config=settings | nulls)


ODD_IMAGES: Final[dict[str, Callable[[Storage], Descriptor]]] = {
    "odd:cross-built": _cross_built,
    "odd:x86_64": _kernels_architecture_name,
    "odd:archives": _archives,
    "odd:entries": _entries,
    "odd:settings": _settings,
    # Docker 20.10 counts the registry's address towards the 255 characters.
    f"{'long/' * 46}name:{'t' * 128}": lambda storage: _image(storage, [file("odd/long")]),
}
"""What adds each image to a registry, by its name there."""
