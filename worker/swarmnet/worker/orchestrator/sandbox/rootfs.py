"""Setup of a task's root file system and devices, run by the task's first process.

A task has its own mount namespace. Its root is a writable layer over an image, or a read-only view of the
host. /dev, /run and /tmp are always private and writable. Every mount is `nodev`, except those of the
standard devices, so that no other device node can be opened.
"""

import errno
import os
import stat

from swarmnet.host.system.libc import MNT_DETACH, MS_BIND, MS_PRIVATE, MS_REC, check, libc, numbers
from swarmnet.worker.orchestrator.sandbox.devices import DEVICES
from swarmnet.worker.orchestrator.sandbox.layer_stack import layers_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_MS_RDONLY = 0x1
_MS_NOSUID = 0x2
_MS_NODEV = 0x4
_MS_NOEXEC = 0x8
_MS_REMOUNT = 0x20
_MOUNT_ATTR_RDONLY = 1
_MOUNT_ATTR_NODEV = 4
_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_SYS_MOUNT_SETATTR = 442
_SYS_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41}
_TTY_GROUP = 5
_WRITABLE_BY_ROOT = ("proc/sys", "proc/irq", "proc/bus", "proc/fs", "proc/sysrq-trigger")
_MASKED = (
    *("proc/acpi", "proc/asound", "proc/interrupts", "proc/kcore", "proc/keys", "proc/latency_stats"),
    *("proc/sched_debug", "proc/scsi", "proc/timer_list", "proc/timer_stats"),
    *("sys/devices/virtual/powercap", "sys/firmware"),
)
"""Paths that reveal details of the host to root. Docker masks the same ones, plus the thermal counters."""
_PROCESSORS = "sys/devices/system/cpu"
MAX_TERMINALS = 768
"""A task's limit on pseudoterminals: a quarter of the kernel's default for all namespaces together."""
_RESOLV_CONF = "/etc/resolv.conf"
SCRATCH = ("run", "tmp")
"""The directories that stay writable in a read-only root. On the host's root each is a fresh tmpfs, which
also hides the host's service sockets, including those that the C library queries before it reads resolv.conf.
"""
_CGROUPS = "/sys/fs/cgroup"
_V1_CONTROLLERS = frozenset(("cpu", "cpuacct", "cpuset", "memory", "pids"))
"""The cgroup v1 controllers that language runtimes look for. Java ignores all limits if one is missing."""
_LAYER_IN_MEMORY = (
    b"swarmnet: this task's file changes are kept in memory, because overlayfs cannot write to the file "
    b"system of the worker's state directory; move that directory to ext4 or XFS\n"
)


def make_mounts_private() -> None:
    """Make all mounts private, so that later mounts do not propagate out of this mount namespace."""
    _mount("none", "/", "", MS_REC | MS_PRIVATE)


def set_up_host_root(hidden: Iterable[str], sockets: Iterable[str], etc_files: Mapping[str, bytes]) -> None:
    """Set up the host's root file system for a task: read-only, with `hidden` and `sockets` masked.

    `etc_files` has the contents of the task's own files in /etc, by name.
    """
    for name in SCRATCH:
        _mount("tmpfs", f"/{name}", "tmpfs", _MS_NOSUID | _MS_NODEV, "mode=1777")
    _ensure_file(_RESOLV_CONF)
    _set_attributes("/", _AT_RECURSIVE, _MOUNT_ATTR_RDONLY | _MOUNT_ATTR_NODEV)
    for name in SCRATCH:
        _set_attributes(f"/{name}", 0, clear=_MOUNT_ATTR_RDONLY)
    while libc.umount2(b"/sys", MNT_DETACH) == 0:  # or Java would find the host's cgroups in mountinfo
        pass
    _make_devices("/dev")
    _mount_proc_and_sys("/")
    for name, content in etc_files.items():
        if os.path.exists(f"/etc/{name}"):
            _add_etc_file(name, content)
    hide(hidden)
    _mask_sockets(sockets)


def set_up_image_root(image: str, layer: str, etc_files: Mapping[str, bytes], *, in_memory: bool) -> None:
    """Pivot to a writable overlay of the directory `image`. Changes go to the new directory `layer`, or to a
    tmpfs with `in_memory`.
    """
    os.mkdir(layer)
    try:
        _mount_overlay(image, layer, in_memory=in_memory)
    except OSError as error:
        if error.errno == errno.ENODEV:
            raise OSError(error.errno, "the node's kernel has no overlayfs: run `modprobe overlay`") from None
        if in_memory or error.errno not in (errno.EINVAL, errno.EROFS):
            raise
        _mount_overlay(image, layer, in_memory=True)  # `layer` is on NFS, or on another overlayfs
        os.write(2, _LAYER_IN_MEMORY)
    for name in ("proc", "sys", "dev"):
        if os.path.islink(name):
            os.unlink(name)
        os.makedirs(name, exist_ok=True)
    _make_devices("dev")
    _mount_proc_and_sys("./")
    call("syscall", _SYS_PIVOT_ROOT[os.uname().machine], b".", b".")
    call("umount2", b".", MNT_DETACH)
    os.chdir("/")  # from here on, the image's symbolic links cannot lead outside it
    for name, content in etc_files.items():
        _add_etc_file(name, content)
    _add_container_files()


def _add_container_files() -> None:
    """Add the files by which programs find their mounts, and know that they run in a container."""
    if not os.path.lexists("/.dockerenv"):
        os.mknod("/.dockerenv", 0o755)
    if os.path.islink("/etc/mtab") or os.path.isfile("/etc/mtab"):
        os.unlink("/etc/mtab")
    if not os.path.exists("/etc/mtab"):
        os.symlink("/proc/mounts", "/etc/mtab")


def _mount_overlay(image: str, layer: str, *, in_memory: bool) -> None:
    """Mount an overlay of `image` whose upper directory is in `layer`, and change to its root."""
    if in_memory:
        _mount("tmpfs", layer, "tmpfs", 0, "mode=700")
    mount_layers(image, layer)
    os.chdir("root")
    os.utime(".")  # overlayfs falls back to a read-only mount if it cannot use the work directory


def mount_layers(image: str, folder: str, *options: str) -> None:
    """Change to the empty `folder`, and mount the layers of `image` at `root`, with changes in `upper`."""
    layers = layers_of(image)
    os.chdir(folder)
    for name in ("upper", "work", "root"):
        os.mkdir(name)
    for number, path in enumerate(layers):  # the paths may be too long for options, or contain separators
        os.symlink(path, str(number))
    lower = ":".join(map(str, range(len(layers))))
    # No mount is used again after a crash. Without `volatile`, each task's exit would flush the whole disk.
    fixed = f"lowerdir={lower},upperdir=upper,workdir=work,volatile"
    _mount("overlay", "root", "overlay", _MS_NODEV, ",".join((fixed, *options)))


def make_image_scratch(user: int, *, separate: bool) -> None:
    """Provide /run and /tmp in an image's root, keeping the image's files in them.

    With `separate`, each becomes a mount, which stays writable after `make_root_read_only`.
    """
    for name in SCRATCH:
        folder = os.path.realpath(f"/{name}")
        os.makedirs(folder, exist_ok=True)
        if name == "tmp":
            os.chmod(folder, 0o1777)  # noqa: S103 - private to the task
        elif user:  # s6-overlay refuses a /run that belongs to another user
            os.chown(folder, user, -1)
            os.chmod(folder, os.stat(folder).st_mode | stat.S_IRWXU)
        if separate:
            _mount(folder, folder, "", MS_BIND | MS_REC)


def make_root_read_only() -> None:
    _set_attributes("/", 0, _MOUNT_ATTR_RDONLY)


def read_cgroups(task_id: str) -> dict[str, bool]:
    """Return the cgroup hierarchies to show in a task, and for each whether the task has its own cgroup.

    The keys are directories in /sys/fs/cgroup; "" is that directory itself. Call this after joining the
    task's cgroups, and before leaving the host's cgroup namespace.
    """
    with open("/proc/self/cgroup", "rb", buffering=0) as file:
        rows = [os.fsdecode(line).rstrip().split(":", 2) for line in file.read().splitlines()]
    own = {controllers: path.endswith(f"/{task_id}") for _, controllers, path in rows}
    in_v2 = own.pop("", False)
    if os.path.exists(f"{_CGROUPS}/cgroup.controllers"):
        return {"": True} if in_v2 else {}
    shown = {name: is_own for name, is_own in own.items() if _V1_CONTROLLERS.intersection(name.split(","))}
    if in_v2:
        shown["unified"] = True
    return shown if any(shown.values()) else {}


def mount_cgroups(hierarchies: Mapping[str, bool]) -> None:
    """Mount the result of `read_cgroups` read-only. A cgroup that is not the task's own appears empty."""
    if not hierarchies:
        return
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOEXEC
    if "" not in hierarchies:
        _mount("tmpfs", _CGROUPS, "tmpfs", flags, "mode=755")
    for name, is_own in hierarchies.items():
        folder = f"{_CGROUPS}/{name}"
        os.makedirs(folder, exist_ok=True)
        kind, options = ("cgroup2", "") if name in ("", "unified") else ("cgroup", name)
        _mount("cgroup", folder, kind, flags, options)
        if not is_own:
            _mount("tmpfs", folder, "tmpfs", flags, "mode=755")
        for controller in name.split(",") if "," in name else ():
            os.symlink(name, f"{_CGROUPS}/{controller}")
    _set_attributes(_CGROUPS, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY)


def _etc_source(name: str) -> str:
    """Return the path of the task's copy of /etc/`name`. It is on a tmpfs, so writes cannot fill a disk."""
    return f"/dev/.{name}"


def _add_etc_file(name: str, content: bytes) -> None:
    with open(_etc_source(name), "wb") as file:
        file.write(content)
    mount_etc_file(name)


def is_etc_file_mounted(name: str) -> bool:
    """Report whether the task's own copy of /etc/`name`, kept in /dev, is mounted on that path."""
    try:
        return os.path.samefile(f"/etc/{name}", _etc_source(name))
    except OSError:
        return False


def mount_etc_file(name: str) -> None:
    """Mount the task's copy on /etc/`name`. Raise OSError if that file is missing and cannot be created."""
    _mount(_etc_source(name), _ensure_file(f"/etc/{name}"), "", MS_BIND)


def _ensure_file(path: str) -> str:
    """Resolve `path`, create an empty file there if none exists, and return the resolved path."""
    target = os.path.realpath(path)
    if not os.path.exists(target):
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.close(os.open(target, os.O_WRONLY | os.O_CREAT, 0o644))
    return target


def _mount_proc_and_sys(root: str) -> None:
    """Mount /proc and /sys with their host-wide settings read-only and their sensitive paths masked."""
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOEXEC
    _mount("proc", f"{root}proc", "proc", flags)
    _mount("sysfs", f"{root}sys", "sysfs", flags | _MS_RDONLY)
    for path in filter(os.path.exists, (f"{root}{each}" for each in _WRITABLE_BY_ROOT)):
        _mount(path, path, "", MS_BIND | MS_REC)
        _mount("none", path, "", _MS_REMOUNT | MS_BIND | _MS_RDONLY | flags)
    masked = (*(f"{root}{each}" for each in _MASKED), *_thermal_paths(f"{root}{_PROCESSORS}"))
    hide(masked, f"{root}dev/null")


def _thermal_paths(processors: str) -> Iterable[str]:
    return (f"{processors}/{each}/thermal_throttle" for each in os.listdir(processors))


def hide(paths: Iterable[str], null: str = "/dev/null") -> None:
    """Mask each existing path with an empty directory, or with the task's own null device."""
    for path in filter(os.path.exists, paths):
        if os.path.isdir(path):
            _mount("tmpfs", path, "tmpfs", _MS_RDONLY | _MS_NOSUID | _MS_NODEV, "size=4k,mode=700")
        else:
            _mount(null, path, "", MS_BIND)


def _mask_sockets(sockets: Iterable[str]) -> None:
    """Mask each path with /dev/null if it is still a socket. Any host user may have replaced it by now."""
    for path in sockets:
        try:
            found = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except OSError:  # the socket is gone
            continue
        try:
            if stat.S_ISSOCK(os.fstat(found).st_mode):
                _mount("/dev/null", f"/proc/self/fd/{found}", "", MS_BIND)
        except FileNotFoundError:  # removed since it was opened
            pass
        os.close(found)


def _make_devices(folder: str) -> None:
    """Mount a private /dev at `folder`, with only the harmless devices."""
    host_folder = os.open("/dev", os.O_PATH | os.O_CLOEXEC)
    _mount("tmpfs", folder, "tmpfs", _MS_NOSUID | _MS_NODEV, "mode=755,size=1m")
    for name, numbers_of_device in DEVICES.items():
        _add_device(f"{folder}/{name}", os.makedev(*numbers_of_device), f"/proc/self/fd/{host_folder}/{name}")
    os.close(host_folder)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.symlink(f"/proc/self/fd/{number}", f"{folder}/{name}")
    os.symlink("/proc/self/fd", f"{folder}/fd")
    os.symlink("pts/ptmx", f"{folder}/ptmx")
    if os.path.exists("/proc/kcore"):  # as in Docker, although that file is masked
        os.symlink("/proc/kcore", f"{folder}/core")
    for name in ("shm", "pts", "mqueue"):
        os.mkdir(f"{folder}/{name}")
    _mount("tmpfs", f"{folder}/shm", "tmpfs", _MS_NOSUID | _MS_NODEV, "mode=1777")
    _mount_terminals(f"{folder}/pts")
    try:
        _mount("mqueue", f"{folder}/mqueue", "mqueue", _MS_NOSUID | _MS_NODEV | _MS_NOEXEC)
    except OSError as error:
        if error.errno != errno.ENODEV:  # a kernel without message queues
            raise


def _add_device(path: str, device: int, on_host: str) -> None:
    """Create a device node, with a mount of its own through which it can be opened.

    A user namespace cannot create nodes. There the host's is mounted read-only, which protects its owner,
    mode and times, but not what is written to the device.
    """
    try:
        os.mknod(path, stat.S_IFCHR, device)
    except PermissionError:
        os.mknod(path)
        source, added = on_host, _MOUNT_ATTR_RDONLY
    else:
        os.chmod(path, 0o666)  # noqa: S103 - as on any host
        source, added = path, 0
    _mount(source, path, "", MS_BIND)
    _set_attributes(path, 0, added, clear=_MOUNT_ATTR_NODEV)


def _mount_terminals(folder: str) -> None:
    flags, options = _MS_NOSUID | _MS_NOEXEC, f"newinstance,ptmxmode=0666,mode=0620,max={MAX_TERMINALS}"
    try:
        _mount("devpts", folder, "devpts", flags, f"{options},gid={_TTY_GROUP}")
    except OSError as error:
        if error.errno != errno.EINVAL:  # a user namespace that lacks the group
            raise
        _mount("devpts", folder, "devpts", flags, options)


def _set_attributes(path: str, flags: int, added: int = 0, clear: int = 0) -> None:
    """Set and clear attributes of the mount at `path` with mount_setattr(2)."""
    wanted = numbers(8, added, clear, 0, 0)
    try:
        call("syscall", _SYS_MOUNT_SETATTR, _AT_FDCWD, os.fsencode(path), flags, wanted, len(wanted))
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise
        raise OSError(
            error.errno, "cannot make the task's mounts read-only: Linux 5.12 or later is required"
        ) from None


def _mount(source: str, target: str, kind: str, flags: int, options: str = "") -> None:
    try:
        call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode())
    except OSError as error:
        raise OSError(error.errno, f"cannot mount {kind or source} at {target}: {error.strerror}") from None


def call(name: str, *arguments: object) -> None:
    """Call a C library function by name. Raise OSError if it returns -1."""
    check(getattr(libc, name)(*arguments), name)
