"""Setup of a task's root file system and devices, run by the task's init.

A task has its own mount namespace. Its root is a read-only view of an image or of the host, with a private
/dev, /run and /tmp.
"""

from __future__ import annotations

import errno
import os
import stat

from swarmnet.host.system.libc import MNT_DETACH, check, libc, numbers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

_MS_RDONLY = 0x1
_MS_NOSUID = 0x2
_MS_NODEV = 0x4
_MS_NOEXEC = 0x8
_MS_REMOUNT = 0x20
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_MOUNT_ATTR_RDONLY = 1
_MOUNT_ATTR_NODEV = 4
_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_SYS_MOUNT_SETATTR = 442
_SYS_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41}
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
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
_OWN_RESOLV_CONF = "/dev/.resolv.conf"
"""The task's copy of resolv.conf. It is on a tmpfs, so the task's root can write to it without filling a
disk.
"""
SCRATCH = ("run", "tmp")
"""The directories that are a fresh tmpfs in each task. This also hides the host's service sockets, including
those that the C library queries before it reads resolv.conf.
"""


def make_mounts_private() -> None:
    """Make all mounts private, so that later mounts do not propagate out of this mount namespace."""
    _mount("none", "/", "", _MS_REC | _MS_PRIVATE)


def set_up_host_root(hidden: Iterable[str], sockets: Iterable[str], resolv_conf: str) -> None:
    """Set up the host's root file system for a task: read-only, with `hidden` and `sockets` masked, and with
    `resolv_conf` mounted as /etc/resolv.conf.
    """
    with open(resolv_conf, "rb") as file:  # read first: it may be under /run or /tmp
        content = file.read()
    _make_scratch()
    target = _ensure_file(_RESOLV_CONF)
    _set_attributes("/", _AT_RECURSIVE, _MOUNT_ATTR_RDONLY)
    for name in SCRATCH:
        _set_attributes(f"/{name}", 0, clear=_MOUNT_ATTR_RDONLY)
    _mount_proc_and_sys("/")
    _make_devices("/dev")
    _write(_OWN_RESOLV_CONF, content)
    _mount(_OWN_RESOLV_CONF, target, "", _MS_BIND)
    hide(hidden)
    _mask_sockets(sockets)


def set_up_image_root(root: str, resolv_conf: str) -> None:
    """Pivot to an image's root file system, read-only, with a private /tmp, /run and /dev."""
    with open(resolv_conf, "rb") as file:
        content = file.read()
    _mount(root, root, "", _MS_BIND | _MS_REC)
    os.chdir(root)
    for name in ("proc", "sys", "dev", *SCRATCH):
        if not os.path.islink(name):
            os.makedirs(name, exist_ok=True)
    if not os.path.islink("etc") and not os.path.lexists(_RESOLV_CONF[1:]):
        _ensure_file(f"{root}{_RESOLV_CONF}")
    _set_attributes(".", _AT_RECURSIVE, _MOUNT_ATTR_RDONLY)
    _mount_proc_and_sys("./")
    _make_devices("dev")
    _write(_OWN_RESOLV_CONF[1:], content)
    call("syscall", _SYS_PIVOT_ROOT[os.uname().machine], b".", b".")
    call("umount2", b".", MNT_DETACH)
    os.chdir("/")  # from here on, the image's symbolic links cannot lead outside it
    _make_scratch()
    _mount(_OWN_RESOLV_CONF, _ensure_file(_RESOLV_CONF), "", _MS_BIND)
    os.unlink(_OWN_RESOLV_CONF)


def is_resolv_conf_mounted() -> bool:
    """Report whether /etc/resolv.conf is the task's copy in /dev, which can be remounted if needed."""
    try:
        return os.path.samefile(_RESOLV_CONF, _OWN_RESOLV_CONF)
    except OSError:
        return False


def remount_resolv_conf() -> bool:
    """Mount the task's copy on /etc/resolv.conf if it is not there, and report success.

    Replacing the file on the host detaches mounts on it in all namespaces. This fails while the file is
    missing.
    """
    try:
        if not is_resolv_conf_mounted():
            _mount(_OWN_RESOLV_CONF, _ensure_file(_RESOLV_CONF), "", _MS_BIND)
    except OSError:
        return False
    return True


def _write(path: str, data: bytes) -> None:
    with open(path, "wb") as file:
        file.write(data)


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
        _mount(path, path, "", _MS_BIND | _MS_REC)
        _mount("none", path, "", _MS_REMOUNT | _MS_BIND | _MS_RDONLY)
    hide(f"{root}{each}" for each in _MASKED)
    hide(_thermal_paths(f"{root}{_PROCESSORS}"))


def _thermal_paths(processors: str) -> Iterable[str]:
    return (f"{processors}/{each}/thermal_throttle" for each in os.listdir(processors))


def hide(paths: Iterable[str]) -> None:
    """Mask each existing path with an empty directory or with /dev/null."""
    for path in filter(os.path.exists, paths):
        if os.path.isdir(path):
            _mount("tmpfs", path, "tmpfs", _MS_RDONLY | _MS_NOSUID | _MS_NODEV, "size=4k,mode=700")
        else:
            _mount("/dev/null", path, "", _MS_BIND)


def _mask_sockets(sockets: Iterable[str]) -> None:
    """Mask each path with /dev/null if it is still a socket. Any host user may have replaced it by now."""
    for path in sockets:
        try:
            found = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except OSError:  # the socket is gone
            continue
        try:
            if stat.S_ISSOCK(os.fstat(found).st_mode):
                _mount("/dev/null", f"/proc/self/fd/{found}", "", _MS_BIND)
        except FileNotFoundError:  # removed since it was opened
            pass
        os.close(found)


def _make_scratch() -> None:
    for name in SCRATCH:
        folder = os.path.realpath(f"/{name}")
        if not os.path.isdir(folder):  # a dangling symbolic link in the image
            _set_attributes("/", 0, clear=_MOUNT_ATTR_RDONLY)
            os.makedirs(folder)
            _set_attributes("/", 0, _MOUNT_ATTR_RDONLY)
        _mount("tmpfs", folder, "tmpfs", _MS_NOSUID | _MS_NODEV, "mode=1777")


def _make_devices(folder: str) -> None:
    """Mount a private /dev at `folder`, with only the harmless devices."""
    host_devices = {name: os.open(f"/dev/{name}", os.O_PATH | os.O_CLOEXEC) for name in _DEVICES}
    _mount("tmpfs", folder, "tmpfs", _MS_NOSUID, "mode=755,size=64k")
    for name, device in host_devices.items():
        os.close(os.open(f"{folder}/{name}", os.O_WRONLY | os.O_CREAT, 0o666))
        _mount(f"/proc/self/fd/{device}", f"{folder}/{name}", "", _MS_BIND)
        os.close(device)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.symlink(f"/proc/self/fd/{number}", f"{folder}/{name}")
    os.symlink("/proc/self/fd", f"{folder}/fd")
    os.symlink("pts/ptmx", f"{folder}/ptmx")
    for name in ("shm", "pts"):
        os.mkdir(f"{folder}/{name}")
    _mount("tmpfs", f"{folder}/shm", "tmpfs", _MS_NOSUID | _MS_NODEV, "mode=1777")
    _mount(
        "devpts",
        f"{folder}/pts",
        "devpts",
        _MS_NOSUID | _MS_NOEXEC,
        f"newinstance,ptmxmode=0666,mode=0620,max={MAX_TERMINALS}",
    )


def block_devices() -> None:
    """Set `nodev` on all mounts except the devices in /dev, so that no other device node can be opened."""
    _set_attributes("/", _AT_RECURSIVE, _MOUNT_ATTR_NODEV)
    for name in (*_DEVICES, "pts"):
        _set_attributes(f"/dev/{name}", 0, clear=_MOUNT_ATTR_NODEV)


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
