"""Hard-coded system call numbers match libseccomp's on each architecture."""

from __future__ import annotations

import ctypes
from typing import Final

import pytest

from swarmnet.host.system import bpf, libc, seccomp
from swarmnet.worker.orchestrator.sandbox import restrictions, rootfs

_ARCHITECTURES: Final = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""AUDIT_ARCH_ of linux/audit.h."""


@pytest.mark.parametrize("machine", _ARCHITECTURES)
def test_system_call_numbers_match_libseccomp(machine: str) -> None:
    ours = {
        "bpf": bpf._SYSCALL[machine],
        "keyctl": restrictions._SYS_KEYCTL[machine],
        "pivot_root": rootfs._SYS_PIVOT_ROOT[machine],
        "mount_setattr": rootfs._SYS_MOUNT_SETATTR,
        "clone3": libc._SYS_CLONE3,
        "pidfd_open": libc._SYS_PIDFD_OPEN,
        "pidfd_send_signal": libc._SYS_PIDFD_SEND_SIGNAL,
    }
    resolve = seccomp._load().seccomp_syscall_resolve_name_arch
    theirs = {each: resolve(ctypes.c_uint32(_ARCHITECTURES[machine]), each.encode()) for each in ours}
    assert ours == theirs


def test_filters_cover_32_bit_programs_on_both_architectures() -> None:
    """The kernel also runs 32-bit programs, whose system calls have different numbers."""
    assert seccomp._COMPAT_ARCHITECTURE.keys() == set(_ARCHITECTURES.values())
