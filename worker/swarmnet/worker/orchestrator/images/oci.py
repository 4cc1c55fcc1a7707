"""Reading an OCI image layout (https://github.com/opencontainers/image-spec), every blob's digest checked."""

from __future__ import annotations

import hashlib
import json
import platform
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO, Final

_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
_MAX_LINKS: Final = 40
_MAX_INDICES: Final = 3
_MAX_DOCUMENT_BYTES: Final = 4 << 20
"""The limit of an index, a manifest or a configuration; registries take no larger ones."""
_FORMAT: Final = "2"
"""The format of unpacked images: changes when the same layers make other files."""


@dataclass(frozen=True, slots=True)
class Contents:
    """`layers`: digest and media type of each, the lowest first. `key` names the files that they make."""

    config: Mapping[str, Any]
    layers: tuple[tuple[str, str], ...]

    @property
    def key(self) -> str:
        made_of = "\n".join([_FORMAT, *(digest for digest, _ in self.layers)])
        return hashlib.sha256(made_of.encode()).hexdigest()


def is_layout(folder: Path) -> bool:
    return (folder / "oci-layout").is_file()


def read(layout: Path) -> Contents:
    """What the image for this machine is made of. ValueError, KeyError, TypeError, OSError: it is damaged."""
    manifest = _manifest(layout)
    config = document(layout, manifest["config"]["digest"])
    return Contents(config, tuple((each["digest"], each["mediaType"]) for each in manifest["layers"]))


def config_digest(layout: Path) -> str:
    """What docker shows as the image's id. As `read`."""
    return str(_manifest(layout)["config"]["digest"])


def open_blob(layout: Path, digest: str) -> BinaryIO:
    """Opens the content, which has that digest. ValueError if it has another."""
    algorithm, _, expected = digest.partition(":")
    if algorithm != "sha256" or len(expected) != 64 or not expected.isalnum():
        raise ValueError(f"digest {digest!r} is not of sha256")
    file = (layout / "blobs/sha256" / expected).open("rb")
    try:
        if hashlib.file_digest(file, "sha256").hexdigest() != expected:
            raise ValueError(f"blob {digest} does not have that digest")
        file.seek(0)
    except BaseException:
        file.close()
        raise
    return file


def inside(root: Path, name: str) -> Path:
    """The place of a folder, every link on the way followed as if `root` were /. ValueError for a loop."""
    here, links = root, 0
    todo = [*reversed(PurePosixPath("/", name).parts[1:])]
    while todo:
        part = todo.pop()
        if part == "..":
            here = here.parent if here != root else root
            continue
        step = here / part
        if step.is_symlink():
            links += 1
            if links > _MAX_LINKS:
                raise ValueError(f"too many links on the way to {name}")
            to = PurePosixPath(step.readlink())
            here = root if to.is_absolute() else here
            todo += [each for each in reversed(to.parts) if each != "/"]
        else:
            here = step
    return here


def _manifest(layout: Path) -> Any:
    return document(layout, find(layout, json.loads((layout / "index.json").read_bytes())))


def find(layout: Path, index: Mapping[str, Any]) -> str:
    """The digest of the index's manifest for this machine, by way of more indices if need be."""
    for _ in range(_MAX_INDICES):
        digest = str(_pick(index["manifests"])["digest"])
        index = document(layout, digest)
        if "manifests" not in index:
            return digest
    raise ValueError("its index leads to no manifest")


def this_architecture() -> str:
    """This host's architecture, by the name that images have for it."""
    return _ARCHITECTURES.get(platform.machine(), platform.machine())


def _pick(manifests: list[dict[str, Any]]) -> dict[str, Any]:
    architecture = this_architecture()
    for manifest in manifests:
        wanted = manifest.get("platform") or {"os": "linux", "architecture": architecture}
        if (wanted["os"], wanted["architecture"]) == ("linux", architecture):
            return manifest
    raise ValueError(f"it has nothing for linux/{architecture}")


def document(layout: Path, digest: str) -> Any:
    """A blob of JSON: an index, a manifest or a configuration."""
    with open_blob(layout, digest) as file:
        raw = file.read(_MAX_DOCUMENT_BYTES + 1)
    if len(raw) > _MAX_DOCUMENT_BYTES:
        raise ValueError(f"blob {digest} is larger than {_MAX_DOCUMENT_BYTES >> 20} MiB, and no layer")
    return json.loads(raw)
