"""Hard-coded system call numbers match libseccomp's on each architecture."""

import ctypes
import errno
import struct
from typing import Final

import pytest

from swarmnet.host.system import bpf, libc, seccomp
from swarmnet.worker.orchestrator.sandbox import restrictions, rootfs, syscalls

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
        "close_range": libc._SYS_CLOSE_RANGE,
        "pidfd_open": libc._SYS_PIDFD_OPEN,
        "pidfd_send_signal": libc._SYS_PIDFD_SEND_SIGNAL,
    }
    resolve = seccomp._load().seccomp_syscall_resolve_name_arch
    theirs = {each: resolve(ctypes.c_uint32(_ARCHITECTURES[machine]), each.encode()) for each in ours}
    assert ours == theirs


def _verdict(program: bytes, architecture: int, number: int, first: int = 0) -> int:
    """Evaluate a classic BPF filter for a call whose arguments after the first are zero."""
    instructions, position, value = list(struct.iter_unpack("HBBI", program)), 0, 0
    while True:
        code, if_true, if_false, constant = instructions[position]
        position += 1
        if code == 0x06:
            return constant
        if code == 0x20:
            value = {0: number, 4: architecture, 16: first & 0xFFFFFFFF, 20: first >> 32}.get(constant, 0)
        elif code == 0x05:
            position += constant
        else:
            holds = {0x15: value == constant, 0x25: value > constant, 0x35: value >= constant}[code]
            position += if_true if holds else if_false


def test_filter_allows_the_private_calls_of_32_bit_arm(monkeypatch: pytest.MonkeyPatch) -> None:
    arm, allow, fail = 0x40000028, 0x7FFF0000, 0x50000
    native = seccomp._load().seccomp_arch_native()
    monkeypatch.setitem(seccomp._COMPAT_ARCHITECTURE, native, arm)
    program = syscalls.filter_for.__wrapped__(())
    expected = {
        **dict.fromkeys((0xF0001, 0xF0002, 0xF0005, 0xF0006), allow),  # breakpoint, cacheflush, TLS
        **dict.fromkeys((270, 341), allow),  # ARM's own fadvise64_64 and sync_file_range
        **dict.fromkeys((21, 0xF0003, 0xF0004), fail | errno.EPERM),  # mount, usr26, usr32
        0xF0007: fail | errno.ENOSYS,
    }
    assert {number: _verdict(program, arm, number) for number in expected} == expected


def test_filters_cover_32_bit_programs_on_both_architectures() -> None:
    """The kernel also runs 32-bit programs, whose system calls have different numbers."""
    assert seccomp._COMPAT_ARCHITECTURE.keys() == set(_ARCHITECTURES.values())


@pytest.mark.parametrize(
    ("architecture", "numbers"),
    [(0xC000003E, (41, 53)), (0xC00000B7, (198, 199)), (0x40000003, (359, 360)), (0x40000028, (281, 288))],
    ids=["x86_64", "aarch64", "i386", "arm"],
)
def test_socket_and_socketpair_allow_only_the_listed_families(monkeypatch, architecture, numbers):
    if architecture != (native := seccomp._load().seccomp_arch_native()):
        monkeypatch.setitem(seccomp._COMPAT_ARCHITECTURE, native, architecture)
    program = syscalls.filter_for.__wrapped__(tuple(range(64)))
    families = [*range(64), 0x10002, 0xFFFFFFFF]
    if architecture in _ARCHITECTURES.values():
        families += [1 << 32 | each for each in families]
    expected = dict.fromkeys(families, 0x50000 | errno.EAFNOSUPPORT)
    expected |= dict.fromkeys((1, 2, 10, 16, 17), 0x7FFF0000)
    for number in numbers:
        assert {each: _verdict(program, architecture, number, each) for each in families} == expected


def test_i386_programs_keep_every_operation_of_socketcall(monkeypatch):
    i386, socketcall = 0x40000003, 102
    monkeypatch.setitem(seccomp._COMPAT_ARCHITECTURE, seccomp._load().seccomp_arch_native(), i386)
    program = syscalls.filter_for.__wrapped__(())
    assert {_verdict(program, i386, socketcall, each) for each in range(1, 21)} == {0x7FFF0000}
