"""Irreversible restrictions that a shim applies to a task: capabilities, keyrings and seccomp filters."""

import errno
import os

from swarmnet.host.system.libc import numbers, pointer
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
_SYS_KEYCTL = {"x86_64": 250, "aarch64": 219}
_KEYCTL_JOIN_SESSION_KEYRING = 1
_NO_KEYRINGS = (errno.ENOSYS, errno.EPERM)
"""The errors from a kernel without keyrings, or from an outer container that forbids them."""


def restrict(capabilities: Collection[int], calls: bytes, *, may_gain: bool) -> None:
    """Limit this root process's bounding set to `capabilities`, and install the seccomp filter `calls`.

    Unless `may_gain` is true, also set no_new_privs, which disables setuid programs and file capabilities.
    """
    _drop_capabilities(capabilities)
    _leave_keyrings()
    _filter(calls)
    if not may_gain:
        call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)


def switch_user(user: int, capabilities: Collection[int]) -> None:
    """Switch to a non-root user, keeping exactly `capabilities`, as ambient capabilities."""
    call("prctl", _PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setuid(user)
    kept = sum(1 << each for each in capabilities)
    low, high = kept & 0xFFFFFFFF, kept >> 32
    header = numbers(4, _CAPABILITY_VERSION_3, 0)
    call("capset", header, numbers(4, low, low, low, high, high, high))
    for each in capabilities:
        call("prctl", _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, each, 0, 0)


def _drop_capabilities(kept: Collection[int]) -> None:
    """Drop all capabilities except `kept` from the bounding set.

    The loop probes for the last capability, because a task's mounts could replace the file in /proc.
    """
    for capability in range(_CAPABILITY_BITS):
        if capability not in kept:
            try:
                call("prctl", _PR_CAPBSET_DROP, capability, 0, 0, 0)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                return  # past the last capability


def _leave_keyrings() -> None:
    """Join a new session keyring, so that the task does not inherit the worker's keys."""
    try:
        call("syscall", _SYS_KEYCTL[os.uname().machine], _KEYCTL_JOIN_SESSION_KEYRING, None)
    except OSError as error:
        if error.errno not in _NO_KEYRINGS:
            raise OSError(
                error.errno, f"cannot create a session keyring: {os.strerror(error.errno or 0)}"
            ) from None


def _filter(calls: bytes) -> None:
    """Install a permanent seccomp filter in this process; see syscalls.py."""
    call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, _program(calls), 0, 0)


def _program(calls: bytes) -> bytes:
    """Return the struct sock_fprog for a filter."""
    return numbers(2, len(calls) // _INSTRUCTION_BYTES, 0, 0, 0) + pointer(calls)
