"""Run the code in the first argument without the modules and names that Python lacks on Windows."""

import fcntl
import os
import pkgutil
import signal
import socket
import sys
from importlib import import_module
from types import SimpleNamespace


def _locking(descriptor, mode, _count):
    try:
        fcntl.flock(descriptor, mode)
    except BlockingIOError:
        raise PermissionError from None


def _imitate():
    # These choose their implementation when they are imported, and must keep that of Linux.
    early = "asyncio click ctypes grpc.aio http.server requests shutil ssl tarfile uuid"
    for name in early.split():
        import_module(name)
    missing = "fcntl grp pty pwd resource termios tty uvloop swarmnet.host.system.libc"
    sys.modules.update(dict.fromkeys(missing.split()))
    sys.modules["msvcrt"] = SimpleNamespace(
        locking=_locking, LK_NBLCK=fcntl.LOCK_EX | fcntl.LOCK_NB, LK_UNLCK=fcntl.LOCK_UN
    )
    for module, names in (
        (os, "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK fchmod fdatasync fork geteuid getuid uname"),
        (signal, "SIGHUP SIGKILL SIGPIPE SIGQUIT SIGUSR1 SIGWINCH"),
        (socket, "AF_NETLINK AF_UNIX"),
    ):
        for name in names.split():
            delattr(module, name)
    sys.platform = "win32"


if __name__ == "__main__":
    _imitate()
    for each in pkgutil.iter_modules(import_module("swarmnet.client").__path__):
        import_module(f"swarmnet.client.{each.name}")
    exec(sys.argv.pop(1))
