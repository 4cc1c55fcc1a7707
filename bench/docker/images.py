"""The images of bench/docker, as archives in the format of `docker save`."""

import hashlib
import io
import json
import tarfile
from pathlib import Path, PurePosixPath
from random import Random
from typing import Final

_APPLETS: Final = ("grep", "head", "netstat", "sh", "sleep", "yes")
_MEAN_FILE_BYTES: Final = 10_000


def write_image(path: Path, tag: str, files: int = 0) -> None:
    """Write an image of busybox, with a second layer of that many files, laid out like node_modules."""
    layers = [_pack_base(), _pack_files(files)] if files else [_pack_base()]
    digests = [hashlib.sha256(each).hexdigest() for each in layers]
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{each}" for each in digests]}
    fields = {"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"]}, "rootfs": rootfs}
    config = json.dumps(fields).encode()
    config_name, names = f"{hashlib.sha256(config).hexdigest()}.json", [f"{each}.tar" for each in digests]
    with tarfile.open(path, "w") as tar:
        for name, layer in zip(names, layers, strict=True):
            _add_file(tar, name, layer)
        _add_file(tar, config_name, config)
        manifest = [{"Config": config_name, "RepoTags": [tag], "Layers": names}]
        _add_file(tar, "manifest.json", json.dumps(manifest).encode())


def _pack_base() -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name in ("bin", "dev", "etc", "mnt", "proc", "sys", "tmp", "usr"):
            _add_entry(tar, name, tarfile.DIRTYPE)
        tar.add(Path("/bin/busybox").resolve(), "bin/busybox")
        for name in _APPLETS:
            _add_entry(tar, f"bin/{name}", tarfile.SYMTYPE, "busybox")
        for name in ("lib", "lib64"):  # for tasks that mount the host's /usr to run Python
            _add_entry(tar, name, tarfile.SYMTYPE, f"usr/{name}")
    return packed.getvalue()


def _pack_files(count: int) -> bytes:
    packed, rng, folders = io.BytesIO(), Random(1), {PurePosixPath()}
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for number in range(count):
            file = PurePosixPath(f"app/node_modules/p{number // 100}/lib/d{number // 10 % 10}/f{number}.js")
            for folder in sorted(set(file.parents) - folders):
                _add_entry(tar, str(folder), tarfile.DIRTYPE)
                folders.add(folder)
            _add_file(tar, str(file), rng.randbytes(rng.randrange(_MEAN_FILE_BYTES)).hex().encode())
    return packed.getvalue()


def _add_file(tar: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    tar.addfile(entry, io.BytesIO(content))


def _add_entry(tar: tarfile.TarFile, name: str, kind: bytes, target: str = "") -> None:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.linkname = kind, 0o755, target
    tar.addfile(entry)
