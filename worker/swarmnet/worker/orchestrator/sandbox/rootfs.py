"""The files that a task sees, and the devices: for shims.

Its mounts are its own. It is on the files of an image or on those of its host, cannot change either, and has
/dev, /run and /tmp for itself.
"""

from __future__ import annotations

import errno
import os
import stat

from swarmnet.host.libc import MNT_DETACH, check, libc, numbers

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
_OF_THE_MACHINE = (
    *("proc/acpi", "proc/asound", "proc/interrupts", "proc/kcore", "proc/keys", "proc/latency_stats"),
    *("proc/sched_debug", "proc/scsi", "proc/timer_list", "proc/timer_stats"),
    *("sys/devices/virtual/powercap", "sys/firmware"),
)
"""What a root could read there about its host, besides how hot each processor was: Docker hides the same."""
_PROCESSORS = "sys/devices/system/cpu"
TERMINALS = 768
"""A quarter of those that the kernel has for all but the host itself."""
_RESOLV_CONF = "/etc/resolv.conf"
_OWN_RESOLV_CONF = "/dev/.resolv.conf"
"""The task's is a copy there, in memory: root of a task may write to it, and fills no disk."""
SCRATCH = ("run", "tmp")
"""The folders for what is there while the task is. The host has the sockets of its services there, also those
that the C library asks before it looks into resolv.conf."""


def part() -> None:
    """Keeps what is mounted from here on in this process's mount namespace."""
    _mount("none", "/", "", _MS_REC | _MS_PRIVATE)


def stay_on_host(hidden: Iterable[str], sockets: Iterable[str], resolv_conf: str) -> None:
    """The host's programs: its files, read-only, without what is hidden, and without the sockets of its
    services. Names are the task's resolver's."""
    with open(resolv_conf, "rb") as file:  # it may be below /run or /tmp itself
        names = file.read()
    _make_scratch()
    here = _existing(_RESOLV_CONF)
    _set_attributes("/", _AT_RECURSIVE, _MOUNT_ATTR_RDONLY)
    for name in SCRATCH:
        _set_attributes(f"/{name}", 0, clear=_MOUNT_ATTR_RDONLY)
    _mount_kernel_views("/")
    _make_devices("/dev")
    _write(_OWN_RESOLV_CONF, names)
    _mount(_OWN_RESOLV_CONF, here, "", _MS_BIND)
    hide(hidden)
    _cover(sockets)


def move_to(root: str, resolv_conf: str) -> None:
    """An image's files, read-only; /tmp, /run and /dev are the task's own."""
    with open(resolv_conf, "rb") as file:
        names = file.read()
    _mount(root, root, "", _MS_BIND | _MS_REC)
    os.chdir(root)
    for name in ("proc", "sys", "dev", *SCRATCH):
        if not os.path.islink(name):
            os.makedirs(name, exist_ok=True)
    if not os.path.islink("etc") and not os.path.lexists(_RESOLV_CONF[1:]):
        _existing(f"{root}{_RESOLV_CONF}")
    _set_attributes(".", _AT_RECURSIVE, _MOUNT_ATTR_RDONLY)
    _mount_kernel_views("./")
    _make_devices("dev")
    _write(_OWN_RESOLV_CONF[1:], names)
    call("syscall", _SYS_PIVOT_ROOT[os.uname().machine], b".", b".")
    call("umount2", b".", MNT_DETACH)
    os.chdir("/")  # from here on, links of the image lead to nothing outside
    _make_scratch()
    _mount(_OWN_RESOLV_CONF, _existing(_RESOLV_CONF), "", _MS_BIND)
    os.unlink(_OWN_RESOLV_CONF)


def has_own_names() -> bool:
    """Whether programs find the task's resolv.conf, and it can be put back where they do."""
    try:
        return os.path.samefile(_RESOLV_CONF, _OWN_RESOLV_CONF)
    except OSError:
        return False


def put_names_back() -> bool:
    """Whoever replaces that file on the host takes away what is mounted on it, here too. False while there is
    none to mount it on."""
    try:
        if not has_own_names():
            _mount(_OWN_RESOLV_CONF, _existing(_RESOLV_CONF), "", _MS_BIND)
    except OSError:
        return False
    return True


def _write(path: str, data: bytes) -> None:
    with open(path, "wb") as file:
        file.write(data)


def _existing(path: str) -> str:
    """The file that the path leads to; an empty one where there was none."""
    target = os.path.realpath(path)
    if not os.path.exists(target):
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.close(os.open(target, os.O_WRONLY | os.O_CREAT, 0o644))
    return target


def _mount_kernel_views(root: str) -> None:
    """Mounts /proc and /sys. Their settings are those of the host, whoever the task runs as."""
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOEXEC
    _mount("proc", f"{root}proc", "proc", flags)
    _mount("sysfs", f"{root}sys", "sysfs", flags | _MS_RDONLY)
    for path in filter(os.path.exists, (f"{root}{each}" for each in _WRITABLE_BY_ROOT)):
        _mount(path, path, "", _MS_BIND | _MS_REC)
        _mount("none", path, "", _MS_REMOUNT | _MS_BIND | _MS_RDONLY)
    hide(f"{root}{each}" for each in _OF_THE_MACHINE)
    hide(_heat(f"{root}{_PROCESSORS}"))


def _heat(processors: str) -> Iterable[str]:
    return (f"{processors}/{each}/thermal_throttle" for each in os.listdir(processors))


def hide(paths: Iterable[str]) -> None:
    """Mounts something empty over those that are there."""
    for path in filter(os.path.exists, paths):
        if os.path.isdir(path):
            _mount("tmpfs", path, "tmpfs", _MS_RDONLY | _MS_NOSUID | _MS_NODEV, "size=4k,mode=700")
        else:
            _mount("/dev/null", path, "", _MS_BIND)


def _cover(sockets: Iterable[str]) -> None:
    """Mounts something empty over them. Any user of the host has some, and can have another file at such a
    path by now: that one stays."""
    for path in sockets:
        try:
            found = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except OSError:  # it is gone
            continue
        try:
            if stat.S_ISSOCK(os.fstat(found).st_mode):
                _mount("/dev/null", f"/proc/self/fd/{found}", "", _MS_BIND)
        except FileNotFoundError:  # it went away only now
            pass
        os.close(found)


def _make_scratch() -> None:
    for name in SCRATCH:
        folder = os.path.realpath(f"/{name}")
        if not os.path.isdir(folder):  # an image's link leads there
            _set_attributes("/", 0, clear=_MOUNT_ATTR_RDONLY)
            os.makedirs(folder)
            _set_attributes("/", 0, _MOUNT_ATTR_RDONLY)
        _mount("tmpfs", folder, "tmpfs", _MS_NOSUID | _MS_NODEV, "mode=1777")


def _make_devices(folder: str) -> None:
    """A /dev of the task's own, with what every program may have."""
    theirs = {name: os.open(f"/dev/{name}", os.O_PATH | os.O_CLOEXEC) for name in _DEVICES}
    _mount("tmpfs", folder, "tmpfs", _MS_NOSUID, "mode=755,size=64k")
    for name, device in theirs.items():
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
        f"newinstance,ptmxmode=0666,mode=0620,max={TERMINALS}",
    )


def close_devices() -> None:
    """Lets only the devices in /dev be opened, whatever files the task has or makes."""
    _set_attributes("/", _AT_RECURSIVE, _MOUNT_ATTR_NODEV)
    for name in (*_DEVICES, "pts"):
        _set_attributes(f"/dev/{name}", 0, clear=_MOUNT_ATTR_NODEV)


def _set_attributes(path: str, flags: int, added: int = 0, clear: int = 0) -> None:
    """Sets attributes of what is mounted there."""
    wanted = numbers(8, added, clear, 0, 0)
    try:
        call("syscall", _SYS_MOUNT_SETATTR, _AT_FDCWD, os.fsencode(path), flags, wanted, len(wanted))
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise
        raise OSError(
            error.errno, "this node cannot guard its files: that takes Linux 5.12 or later"
        ) from None


def _mount(source: str, target: str, kind: str, flags: int, options: str = "") -> None:
    try:
        call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode())
    except OSError as error:
        raise OSError(error.errno, f"cannot mount {kind or source} at {target}: {error.strerror}") from None


def call(name: str, *arguments: object) -> None:
    """A function of the C library that answers -1 for an error."""
    check(getattr(libc, name)(*arguments), name)
