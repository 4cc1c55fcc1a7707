"""Which system calls a task may make: those that programs need, by the model of docker's default profile
(https://docs.docker.com/engine/security/seccomp/).

What is refused undoes other guards of a task, is about the host as a whole or other processes, or has often
been a way into kernels and is needed by few. A call that is newer than _NEWEST is as on a kernel without it:
the C library does without, too.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from typing import Final

from swarmnet.host.seccomp import (
    EQUAL,
    MASKED_EQUAL,
    NOT_EQUAL,
    Condition,
    Rule,
    calls,
    compiled,
    handing_over,
)
from swarmnet.worker.orchestrator.sandbox.counted_calls import NUMBERS

_NEWEST: Final = 456
"""futex_requeue, of Linux 6.7."""
_OF_THE_GUARDS: Final = (
    "mount umount umount2 pivot_root mount_setattr move_mount open_tree fsopen fsconfig fsmount fspick setns "
    "unshare sethostname setdomainname quotactl quotactl_fd open_by_handle_at"
)
"""Mounts and namespaces."""
_OF_THE_HOST: Final = (
    "bpf perf_event_open syslog reboot kexec_load kexec_file_load init_module finit_module delete_module "
    "create_module query_module get_kernel_syms lookup_dcookie settimeofday stime clock_settime "
    "clock_settime64 swapon swapoff ioperm iopl vhangup nfsservctl bdflush fanotify_init move_pages "
    "migrate_pages add_key request_key keyctl"
)
"""What reaches the host's kernel, clock, memory, disks, or its keys, which are a user's on the whole host."""
_OF_OTHER_PROCESSES: Final = "kcmp pidfd_getfd process_madvise"
_RISKY: Final = (
    "io_uring_setup io_uring_enter io_uring_register userfaultfd vm86 vm86old uselib ustat sysfs _sysctl"
)
_REFUSED: Final = frozenset(" ".join((_OF_THE_GUARDS, _OF_THE_HOST, _OF_OTHER_PROCESSES, _RISKY)).split())
_SYS_CHROOT, _SYS_PACCT, _SYS_NICE = 18, 20, 23
_WITH: Final = {
    _SYS_CHROOT: ("chroot",),
    _SYS_PACCT: ("acct",),
    _SYS_NICE: ("get_mempolicy", "mbind", "set_mempolicy", "set_mempolicy_home_node"),
}
"""Only for those who have the capability."""
_NAMESPACES: Final = (0x00020000, 0x02000000, 0x04000000, 0x08000000, 0x10000000, 0x20000000, 0x40000000)
"""Flags of clone: mounts, cgroups, host names, IPC, users, processes, network."""
_PERSONALITIES: Final = (0, 0x0008, 0x20000, 0x20008, 0xFFFFFFFF)
"""Linux, for 32 bits, as 2.6; the last one asks which it is. Others undo protections of memory."""
_VSOCK: Final = 40
"""The address family in which a virtual machine speaks to its host."""


@cache
def filter_for(capabilities: tuple[int, ...]) -> bytes:
    """The filter for tasks that have these. OSError: this node cannot make one, so it must not run them."""
    return compiled(_rules(capabilities))


@cache
def handed_over() -> bytes:
    """The filter for calls that a task's init answers: see counted_calls.py. Empty if there is none."""
    with suppress(OSError):
        return handing_over(NUMBERS)
    return b""


def _rules(capabilities: Collection[int]) -> Iterator[Rule]:
    refused = _REFUSED.union(*(names for needed, names in _WITH.items() if needed not in capabilities))
    for call in sorted(calls(_NEWEST)):
        if call in refused:
            yield Rule(call, errno.EPERM)
        elif call in _CONDITIONAL:
            yield from _CONDITIONAL[call]
        else:
            yield Rule(call)


_CONDITIONAL: Final = {
    "clone": (
        *(Rule("clone", errno.EPERM, Condition(0, MASKED_EQUAL, flag, flag)) for flag in _NAMESPACES),
        Rule("clone", 0, Condition(0, MASKED_EQUAL, sum(_NAMESPACES), 0)),
    ),
    "clone3": (),  # its flags are in memory, where no filter sees them: the C library takes clone instead
    "personality": tuple(Rule("personality", 0, Condition(0, EQUAL, each)) for each in _PERSONALITIES),
    "socket": (Rule("socket", 0, Condition(0, NOT_EQUAL, _VSOCK)),),
}
