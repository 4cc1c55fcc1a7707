"""Numbers of system calls that the C library has no function for: as libseccomp has them for each machine."""

from __future__ import annotations

import ctypes
from typing import Final

import pytest

from swarmnet.host import bpf, libc, seccomp
from swarmnet.worker.orchestrator.sandbox import counted_calls, restrictions, rootfs

_ARCHITECTURES: Final = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""AUDIT_ARCH_ of linux/audit.h."""


@pytest.mark.parametrize("machine", _ARCHITECTURES)
def test_each_call_has_the_number_of_its_machine(machine: str) -> None:
    ours = {
        "bpf": bpf._SYSCALL[machine],
        "keyctl": restrictions._SYS_KEYCTL[machine],
        "seccomp": restrictions._SYS_SECCOMP[machine],
        "pivot_root": rootfs._SYS_PIVOT_ROOT[machine],
        "mount_setattr": rootfs._SYS_MOUNT_SETATTR,
        "clone3": libc._SYS_CLONE3,
        "pidfd_open": libc._SYS_PIDFD_OPEN,
        "pidfd_send_signal": libc._SYS_PIDFD_SEND_SIGNAL,
    }
    resolve = seccomp._load().seccomp_syscall_resolve_name_arch
    theirs = {each: resolve(ctypes.c_uint32(_ARCHITECTURES[machine]), each.encode()) for each in ours}
    assert ours == theirs


def test_a_filter_covers_programs_of_32_bits_on_both_machines() -> None:
    """As the kernel runs them beside the others: their calls have other numbers."""
    assert seccomp._SAME_CALLS_IN_32_BIT.keys() == set(_ARCHITECTURES.values())


def test_calls_that_a_tasks_init_answers_are_known_by_their_numbers() -> None:
    """On aarch64 only programs of 32 bits have some of them."""
    resolve = seccomp._load().seccomp_syscall_resolve_name_arch
    machines = (*_ARCHITECTURES.values(), *seccomp._SAME_CALLS_IN_32_BIT.values())
    for name, ours in counted_calls.NUMBERS.items():
        theirs = {each: resolve(ctypes.c_uint32(each), name.encode()) for each in machines}
        assert {machine: number for machine, number in theirs.items() if number >= 0} == ours
