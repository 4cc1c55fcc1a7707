"""An initramfs with the host's busybox, which loads kernel modules and runs a script."""

import gzip
import lzma
import re
import shutil
import stat
import subprocess
from collections.abc import Mapping, Sequence
from compression import zstd
from pathlib import Path


def build(modules: Sequence[Path], script: str) -> bytes:
    busybox = shutil.which("busybox") or "busybox"
    linked = subprocess.run(["ldd", busybox], capture_output=True, text=True, check=False).stdout
    files = {path: Path("/", path).read_bytes() for path in re.findall(r"\s/(\S+) \(0x", linked)}
    files["bin/busybox"] = Path(busybox).read_bytes()
    lines = ["#!/bin/busybox sh", "set -e"]
    for module in modules:
        files[module.stem] = _decompress(module)
        lines.append(f"busybox insmod /{module.stem}")
    files["init"] = "\n".join([*lines, script, ""]).encode()
    return _archive(files)


def _decompress(module: Path) -> bytes:
    match module.suffix:
        case ".xz":
            return lzma.decompress(module.read_bytes())
        case ".gz":
            return gzip.decompress(module.read_bytes())
        case ".zst":
            return zstd.decompress(module.read_bytes())
    return module.read_bytes()


def _archive(files: Mapping[str, bytes]) -> bytes:
    """Return a cpio archive in the format `newc`."""
    folders = sorted({str(parent) for name in files for parent in Path(name).parents[:-1]})
    entries = [(name, stat.S_IFDIR, b"") for name in folders]
    entries += [(name, stat.S_IFREG, data) for name, data in files.items()]
    archive = bytearray()
    for inode, (name, kind, data) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        path = name.encode() + b"\0"
        fields = (inode, kind | 0o755, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(path), 0)
        for part in (b"070701" + b"".join(b"%08x" % each for each in fields) + path, data):
            archive += part + bytes(-len(part) % 4)
    return bytes(archive)
