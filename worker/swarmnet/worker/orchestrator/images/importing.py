"""Makes OCI layouts of an archive that comes in by stdin, in a process of its own, as unpacking.py does.

    python -I -S -c "... importing.run()" ATTEMPT NAME ORIGIN

It takes what `docker save` and `skopeo copy ... oci-archive:` write, and a tar of an `oci:` folder; gzip or
zstd may be around it. Nothing in it names a file here: each goes to the blob that its content is named after.
Below ATTEMPT, a new folder, there is one layout for each image then; stdout says which folder has which name.
Ends with 1, and the reason on stderr, if the archive has no image for this host.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import posixpath
import shutil
import sys
import tarfile
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any, BinaryIO, Final, NoReturn, cast

from swarmnet.core.orchestrator import image_names
from swarmnet.host.libc import syncfs
from swarmnet.worker.orchestrator.images import compression, oci
from swarmnet.worker.orchestrator.images.layers import Room
from swarmnet.worker.orchestrator.images.unpacking import confine

_PIECE_BYTES: Final = 1 << 20
_MOST_FILES: Final = 10_000
"""The limit of an archive: a layer has three at most."""
_MOST_LINKS: Final = 40
_MOST_AFTER_BYTES: Final = 64 << 20
"""The limit for what follows the archive's end, where tar leaves some zeros."""
_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
_LAYER: Final = "application/vnd.oci.image.layer.v1.tar"
_FULL_NAME: Final = "io.containerd.image.name"
_TAG: Final = "org.opencontainers.image.ref.name"


class Archive:
    """What came in: blobs below `layout`, and which name in the archive had which content."""

    def __init__(self, layout: Path) -> None:
        self.layout = layout
        self._blobs = layout / "blobs/sha256"
        self._blobs.mkdir(parents=True)
        self._room = Room(layout, what="it")
        self._digests: dict[str, str] = {}
        self._links: dict[str, str] = {}

    def read(self, stream: IO[bytes]) -> None:
        """tarfile.TarError, ValueError, OSError."""
        with tarfile.open(fileobj=stream, mode="r|") as archive:
            for count, entry in enumerate(archive):
                if count == _MOST_FILES:
                    raise ValueError(f"it has more than {_MOST_FILES} files: an image's archive has few")
                name = posixpath.normpath(entry.name).lstrip("/")
                if entry.isfile():
                    self._room.take(entry.size)
                    self._digests[name] = self.add(cast("IO[bytes]", archive.extractfile(entry)))
                elif entry.issym():
                    self._links[name] = posixpath.normpath(
                        posixpath.join(posixpath.dirname(name), entry.linkname)
                    )
                elif entry.islnk():
                    self._links[name] = posixpath.normpath(entry.linkname).lstrip("/")
        after = 0
        while piece := stream.read(_PIECE_BYTES):
            if (after := after + len(piece)) > _MOST_AFTER_BYTES:
                raise ValueError("something else follows the archive")

    def add(self, content: IO[bytes]) -> str:
        """A blob, by its digest."""
        digest = hashlib.sha256()
        fresh = self.layout / "new"
        with fresh.open("wb") as file:
            while piece := content.read(_PIECE_BYTES):
                digest.update(piece)
                file.write(piece)
        fresh.rename(self._blobs / digest.hexdigest())
        return f"sha256:{digest.hexdigest()}"

    def folder(self) -> str:
        """What all names begin with: empty, or that of the one folder that was packed."""
        tops = {name.partition("/")[0] for name in self._digests}
        if len(tops) == 1 and (top := tops.pop()) not in self._digests:
            return f"{top}/"
        return ""

    def digest(self, name: str) -> str:
        """KeyError if there is none."""
        for _ in range(_MOST_LINKS):
            if name not in self._links:
                break
            name = self._links[name]
        return self._digests[name]

    def __contains__(self, name: str) -> bool:
        return name in self._digests or name in self._links

    def document(self, name: str) -> Any:
        return oci.document(self.layout, self.digest(name))


def images(archive: Archive, origin: str) -> Iterator[tuple[str, str]]:
    """Name and manifest's digest of each; an empty name if it has none. ValueError, KeyError, TypeError."""
    top = archive.folder()
    if f"{top}manifest.json" in archive:
        yield from _of_docker(archive, top)
    elif f"{top}index.json" in archive:
        yield from _of_oci(archive, archive.document(f"{top}index.json"), origin)
    else:
        raise ValueError(
            "it has neither a manifest.json nor an index.json, as `docker save` and `skopeo copy` write them"
        )


def _of_docker(archive: Archive, top: str) -> Iterator[tuple[str, str]]:
    """What `docker save` always wrote, and writes beside an OCI layout since version 25
    (https://github.com/moby/docker-image-spec)."""
    for image in archive.document(f"{top}manifest.json"):
        config = archive.digest(top + image["Config"])
        layers = [archive.digest(top + name) for name in image["Layers"]]
        manifest = {
            "schemaVersion": 2,
            "mediaType": _MANIFEST,
            "config": _described(archive.layout, config, "application/vnd.oci.image.config.v1+json"),
            "layers": [
                _described(archive.layout, digest, _layer_type(archive.layout, digest)) for digest in layers
            ],
        }
        manifest_digest = archive.add(io.BytesIO(json.dumps(manifest).encode()))
        for name in image.get("RepoTags") or [""]:
            yield name, manifest_digest


def _described(layout: Path, digest: str, media_type: str) -> Mapping[str, Any]:
    return {"mediaType": media_type, "digest": digest, "size": _blob(layout, digest).stat().st_size}


def _layer_type(layout: Path, digest: str) -> str:
    with _blob(layout, digest).open("rb") as file:
        kind = compression.kind_of(file.read(4))
    return f"{_LAYER}+{kind}" if kind else _LAYER


def _blob(layout: Path, digest: str) -> Path:
    return layout / "blobs/sha256" / digest.removeprefix("sha256:")


def _of_oci(archive: Archive, index: Mapping[str, Any], origin: str) -> Iterator[tuple[str, str]]:
    """Several of one name are one image for several sorts of machines."""
    named: dict[str, list[Any]] = {}
    for each in index["manifests"]:
        named.setdefault(_oci_name(each.get("annotations") or {}, origin), []).append(each)
    for name, manifests in named.items():
        yield name, oci.find(archive.layout, {"manifests": manifests})


def _oci_name(annotations: Mapping[str, str], origin: str) -> str:
    """skopeo keeps what follows the folder's name, which is a tag or all of a name."""
    if full := annotations.get(_FULL_NAME):
        return full
    tag = annotations.get(_TAG, "")
    if not tag or "/" in tag or ":" in tag:
        return tag
    return f"{origin}:{tag}" if origin else ""


def lay_out(archive: Archive, manifest: str, target: Path) -> None:
    """The image alone, of the same blobs. ValueError for one of another machine."""
    content = oci.document(archive.layout, manifest)
    config = oci.document(archive.layout, content["config"]["digest"])
    made_for = config.get("os") or "linux", config.get("architecture") or oci.this_architecture()
    if made_for != ("linux", oci.this_architecture()):
        raise ValueError(f"it is for {'/'.join(made_for)}, and this host is linux/{oci.this_architecture()}")
    (target / "blobs/sha256").mkdir(parents=True)
    for digest in {manifest, content["config"]["digest"], *(each["digest"] for each in content["layers"])}:
        os.link(_blob(archive.layout, digest), _blob(target, digest))
    (target / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    described = _described(archive.layout, manifest, content.get("mediaType") or _MANIFEST)
    (target / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [described]}))


def take(stream: BinaryIO, attempt: Path, name: str, origin: str) -> dict[str, str]:
    """The folders below `attempt`, by the images' names. ValueError or OSError with the reason."""
    archive = Archive(attempt / "all")
    kind = compression.kind_of(stream.peek(4))  # type: ignore[attr-defined] # it is buffered
    try:
        archive.read(compression.decompressed(stream, kind))
        manifests = list(images(archive, origin))
    except (tarfile.TarError, zlib.error, EOFError, OverflowError) as error:
        raise ValueError(f"it is no archive of images, or not whole: {error}") from error
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"it is damaged: {error!r}") from error
    named = dict(_named(manifests, name, origin))
    for position, manifest in enumerate(named.values()):
        lay_out(archive, manifest, attempt / str(position))
    shutil.rmtree(archive.layout)
    return {each: str(position) for position, each in enumerate(named)}


def _named(found: list[tuple[str, str]], name: str, origin: str) -> Iterator[tuple[str, str]]:
    """The names that the images get in the store, and their manifests."""
    if not found:
        raise ValueError("it has no image")
    if name and len({manifest for _, manifest in found}) > 1:
        raise ValueError(f"it has {len(found)} images, which cannot all be named {name}")
    for own, manifest in found[:1] if name else found:
        chosen = image_names.familiar(name or own or origin)
        if not chosen:
            raise ValueError("the image has no name in it: give one with --name")
        try:
            image_names.folder_of(chosen)
        except ValueError as error:
            raise ValueError(f"{error}: give it another one with --name") from None
        yield chosen, manifest


def run() -> NoReturn:
    confine()
    attempt, name, origin = sys.argv[1:]
    try:
        folders = take(cast("BinaryIO", sys.stdin.buffer), Path(attempt), name, origin)
        descriptor = os.open(attempt, os.O_RDONLY | os.O_DIRECTORY)
        syncfs(descriptor)
    except MemoryError:
        sys.exit("it takes too much memory")
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    sys.stdout.write(json.dumps(folders))
    sys.stdout.flush()
    sys.exit(0)
