"""What the programs of a task may not do, and can never get to do: for shims."""

from __future__ import annotations

import errno
import os

from swarmnet.host.libc import check, libc, numbers, pointer
from swarmnet.worker.orchestrator.sandbox.rootfs import call

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

_PR_SET_KEEPCAPS = 8
_PR_SET_SECCOMP = 22
_PR_CAPBSET_DROP = 24
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_RAISE = 2
_CAPABILITY_VERSION_3 = 0x20080522
_CAPABILITY_BITS = 64
_SECCOMP_MODE_FILTER = 2
_INSTRUCTION_BYTES = 8
_SYS_SECCOMP = {"x86_64": 317, "aarch64": 277}
_SECCOMP_SET_MODE_FILTER = 1
_NEW_LISTENER, _WAIT_KILLABLE_RECV = 1 << 3, 1 << 5
_SYS_KEYCTL = {"x86_64": 250, "aarch64": 219}
_KEYCTL_JOIN_SESSION_KEYRING = 1
_NO_LISTENER = (errno.EINVAL, errno.EBUSY, errno.EPERM)
"""The kernel is older, or this worker is itself in a container whose calls somebody answers or refuses."""
_NO_KEYRINGS = (errno.ENOSYS, errno.EPERM)
"""The kernel has none, or this worker is itself in a container that may not ask for them."""


def restrain(capabilities: Collection[int], calls: bytes, *, may_gain: bool) -> None:
    """This process, which is root, from its next exec on. `calls` is the filter of its system calls. With
    `may_gain`, programs that have their owner's rights or capabilities of their own get them, within
    `capabilities`."""
    _drop_capabilities(capabilities)
    _leave_keyrings()
    _filter(calls)
    if not may_gain:
        call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)


def become(user: int, capabilities: Collection[int]) -> None:
    """Another user than root; it and the programs that it starts keep these capabilities, and no others."""
    call("prctl", _PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setuid(user)
    kept = sum(1 << each for each in capabilities)
    low, high = kept & 0xFFFFFFFF, kept >> 32
    header = numbers(4, _CAPABILITY_VERSION_3, 0)
    call("capset", header, numbers(4, low, low, low, high, high, high))
    for each in capabilities:
        call("prctl", _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, each, 0, 0)


def _drop_capabilities(kept: Collection[int]) -> None:
    """Bound what root can have from the next exec on. The kernel itself tells which there are: of a file in
    /proc the task's mounts may make another one."""
    for capability in range(_CAPABILITY_BITS):
        if capability not in kept:
            try:
                call("prctl", _PR_CAPBSET_DROP, capability, 0, 0, 0)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                return  # there are no more


def _leave_keyrings() -> None:
    """Joins a session keyring of the task's own, where the kernel looks for keys."""
    try:
        call("syscall", _SYS_KEYCTL[os.uname().machine], _KEYCTL_JOIN_SESSION_KEYRING, None)
    except OSError as error:
        if error.errno not in _NO_KEYRINGS:
            raise OSError(error.errno, f"no keyring: {os.strerror(error.errno or 0)}") from None


def _filter(calls: bytes) -> None:
    """Filters this process's system calls for good; see syscalls.py."""
    call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, _program(calls), 0, 0)


def listen(calls: bytes) -> int:
    """Filters them, too, and returns where requests come for those that the filter hands over; -1 if that
    cannot be. Before Linux 5.19 a signal could take the answer from a program."""
    flags = _NEW_LISTENER | _WAIT_KILLABLE_RECV
    number = _SYS_SECCOMP[os.uname().machine]
    try:
        return check(libc.syscall(number, _SECCOMP_SET_MODE_FILTER, flags, _program(calls)), "seccomp")
    except OSError as error:
        if error.errno not in _NO_LISTENER:
            raise
        return -1


def _program(calls: bytes) -> bytes:
    """struct sock_fprog"""
    return numbers(2, len(calls) // _INSTRUCTION_BYTES, 0, 0, 0) + pointer(calls)
