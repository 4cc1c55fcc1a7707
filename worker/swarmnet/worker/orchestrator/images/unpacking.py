"""The subprocess that unpacks an image, so that no layer can use up the worker's time or memory.

      python -I -S -c "... unpacking.run()" LAYOUT ATTEMPT [DIGEST MEDIA_TYPE]...

ATTEMPT is a new directory in the cache that unpacked_images.py describes. Each missing layer is built there,
synced and renamed into the cache, so after any crash it is either absent or complete. A layer is applied
through an overlay of those below it, which leaves whiteouts and links across layers to the kernel. If the
image is unusable, the process exits with 1 and writes the reason to stderr.
"""

import fcntl
import os
import resource
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NoReturn

from swarmnet.host.system import disk
from swarmnet.host.system.files import sync_folder
from swarmnet.host.system.libc import CLONE_NEWNS, die_with_parent, syncfs
from swarmnet.worker.orchestrator.images.layers import MAX_BYTES, Tree, decompressed
from swarmnet.worker.orchestrator.images.merged import is_opaque
from swarmnet.worker.orchestrator.images.oci import Contents, blob_path, open_blob
from swarmnet.worker.orchestrator.images.tar_streams import DAMAGED
from swarmnet.worker.orchestrator.sandbox import rootfs
from swarmnet.worker.orchestrator.sandbox.layer_stack import DIFF, LOWER, layers_of

ROOT: Final = "rootfs"
"""The name of a complete tree's directory inside an entry of the cache."""
_SIZE: Final = "size"
_MAX_STACKED: Final = 500
"""The kernel's limit on lower layers."""
_MEMORY_BYTES: Final = 1 << 30
_NICE: Final = 5
"""The niceness of image subprocesses, which gives running tasks priority."""


def find_root(cache: Path, key: str) -> Path | None:
    """Return the root of the unpacked file system with this key, or None."""
    return next(filter(Path.is_dir, (cache / key / ROOT, _layer_root(cache, key))), None)


def _layer_root(cache: Path, key: str) -> Path:
    return cache / f"{key}.layer" / DIFF


def layer_sizes(root: Path) -> dict[str, int]:
    """Return the bytes on disk of each directory that makes up the unpacked image at `root`."""
    return {each: _size(Path(each)) for each in layers_of(str(root))}


def saved_size(entry: Path) -> int:
    """Return the recorded bytes on disk of a directory of the cache, or 0 if it was never measured."""
    with suppress(OSError, ValueError):
        return int((entry / _SIZE).read_bytes())
    return 0


def _size(layer: Path) -> int:
    """Return a layer's bytes on disk, which are measured once and saved next to it."""
    if saved := saved_size(layer.parent):
        return saved
    paths = (f"{folder}/{name}" for folder, folders, files in os.walk(layer) for name in (*folders, *files))
    size = 512 * sum({each.st_ino: each.st_blocks for each in map(os.lstat, paths)}.values())
    with suppress(OSError):  # listing images must work on a full disk
        layer.with_name(_SIZE).write_text(str(size))
    return size


def unpack(layout: Path, attempt: Path, layers: Sequence[tuple[str, str]]) -> None:
    """Unpack the layers that are missing from the cache, which is the parent of `attempt`.

    Raise ValueError or OSError if the image is corrupt, unsupported or too large.
    """
    cache, keys = attempt.parent, Contents({}, tuple(layers)).keys
    if not (1 < len(layers) <= _MAX_STACKED and _can_stack(attempt / "probe")):
        _add_tree(layout, attempt / "tree", cache / keys[-1], layers)
        return
    present = max((count for count, key in enumerate(keys) if find_root(cache, key)), default=0)
    for number, layer in enumerate(layers[present:], present):
        key = keys[number + 1]
        with blob_path(layout, layer[0]).open("rb") as blob:
            with suppress(OSError):  # the lock only saves work when two new images share the layer
                fcntl.flock(blob, fcntl.LOCK_EX)
            if find_root(cache, key):
                continue
            if number == 0:
                _add_tree(layout, attempt / "tree", cache / key, [layer])
            elif below := find_root(cache, keys[number]):
                _add_layer(layout, attempt / str(number), _layer_root(cache, key).parent, layer, below)


def _can_stack(probe: Path) -> bool:
    """Enter a private mount namespace, and report whether overlayfs can record deletions on this disk."""
    (probe / "below/folder").mkdir(parents=True)
    try:
        rootfs.call("unshare", CLONE_NEWNS)
        rootfs.make_mounts_private()
        with _overlay(probe / "below", probe) as root:
            (root / "folder").rmdir()
            (root / "folder").mkdir()
    except OSError:  # such as on NFS, or on another overlayfs
        return False
    return is_opaque(probe / "upper/folder")


@contextmanager
def _overlay(below: Path, folder: Path) -> Iterator[Path]:
    # These features, which a kernel may enable by default, make a layer unreadable for merged.py.
    rootfs.mount_layers(str(below), str(folder), "index=off", "metacopy=off", "redirect_dir=off")
    yield folder / "root"
    rootfs.call("umount2", bytes(folder / "root"), 0)  # after an error, the mount ends with this process


def _add_tree(layout: Path, new: Path, target: Path, layers: Iterable[tuple[str, str]]) -> None:
    (new / ROOT).mkdir(parents=True)
    _apply(layout, Tree(new / ROOT), layers)
    _commit(new / ROOT, target)


def _add_layer(layout: Path, folder: Path, target: Path, layer: tuple[str, str], below: Path) -> None:
    new, lower = folder / "new", layer_sizes(below)
    new.mkdir(parents=True)
    with _overlay(below, folder) as root:
        _apply(layout, Tree(root, MAX_BYTES - sum(lower.values())), [layer])
    (new / LOWER).write_text("".join(f"{os.path.relpath(each, target.parent)}\n" for each in lower))
    _commit((folder / "upper").rename(new / DIFF), target)


def _apply(layout: Path, tree: Tree, layers: Iterable[tuple[str, str]]) -> None:
    for digest, media_type in layers:
        try:
            with open_blob(layout, digest) as blob, decompressed(blob, media_type) as layer:
                tree.apply(layer)
        except DAMAGED as error:
            raise ValueError(f"a layer cannot be read: {error}") from error
    tree.finish()


def _commit(root: Path, target: Path) -> None:
    """Sync the directory that holds `root`, and rename it to `target`."""
    _size(root)
    descriptor = os.open(root.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        syncfs(descriptor)
    finally:
        os.close(descriptor)
    try:
        root.parent.rename(target)
    except OSError:
        if not (target / root.name).is_dir():  # otherwise another image has brought the same layer
            raise
    sync_folder(target.parent)


def limit_process() -> None:
    """Lower this process's priority, limit its memory, and make it die with the worker."""
    die_with_parent()
    os.nice(_NICE)
    resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))


def run() -> NoReturn:
    os.umask(0o022)  # parent directories that a layer omits must be readable by all users
    limit_process()
    layout, attempt, *words = sys.argv[1:]
    layers = list(zip(words[::2], words[1::2], strict=True))
    try:
        paths = Path(layout).absolute(), Path(attempt).absolute()
        os.chdir("/")  # the worker's directory may be one that we could not return to after a chroot
        unpack(*paths, layers)
    except MemoryError:
        sys.exit("unpacking the image needs too much memory")
    except (OSError, ValueError) as error:
        disk.exit_with(error)
    sys.exit(0)
