"""Access from inside a lab to the real machine's network namespace, where browsers run.

A lab's loopback is unreachable from outside, but a socket stays in the namespace in which it was created.
"""

import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.system import libc

_HANDLE: Final = Path("/run/outside")
"""A bind mount of the machine's network namespace. It exists only inside a lab."""
GUEST_DEVICES: Final = Path("/dev/lab")
"""The channels to the real machine. The directory exists only in user-mode-linux and qemu."""


def mount_machine_namespace(namespace: int) -> None:
    """Bind-mount the machine's network namespace, given as a file descriptor, into the new lab."""
    _HANDLE.touch()
    libc.mount(f"/proc/self/fd/{namespace}", _HANDLE, flags=libc.MS_BIND)


def is_lab() -> bool:
    return _HANDLE.exists()


def has_own_kernel() -> bool:
    """Report whether the lab runs in user-mode-linux or qemu, where browsers need port_forwarding.py."""
    return GUEST_DEVICES.exists()


@contextmanager
def outside() -> Generator[None]:
    """Switch this thread to the real machine's network namespace for the block. No-op outside a lab."""
    if not is_lab():
        yield
        return
    here = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        libc.setns(_HANDLE, libc.CLONE_NEWNET)
    except PermissionError:
        raise FailedPrecondition(
            "only root can open a port outside the lab", hint="Run the command as root."
        ) from None
    try:
        yield
    finally:
        libc.setns(f"/proc/self/fd/{here}", libc.CLONE_NEWNET)
        os.close(here)
