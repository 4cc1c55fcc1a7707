"""The seccomp policy for tasks, modelled on docker's default profile
(https://docs.docker.com/engine/security/seccomp/).

A call is denied if it could undo the sandbox, affects the whole host or other processes, or is rarely needed
and has a history of kernel exploits. Calls newer than _NEWEST fail as on a kernel without them, so the C
library falls back to older ones.
"""

import errno
from collections.abc import Collection, Iterator
from functools import cache
from socket import AF_INET, AF_INET6, AF_NETLINK, AF_PACKET, AF_UNIX
from typing import Final

from swarmnet.host.system.seccomp import (
    EQUAL,
    GREATER,
    MASKED_EQUAL,
    Condition,
    Rule,
    calls,
    compile_filter,
)

_NEWEST: Final = 456
"""The number of the newest allowed call: futex_requeue, from Linux 6.7."""
_SANDBOX_CALLS: Final = (
    "mount umount umount2 pivot_root mount_setattr move_mount open_tree fsopen fsconfig fsmount fspick setns "
    "unshare sethostname setdomainname quotactl quotactl_fd open_by_handle_at"
)
"""Calls that change mounts and namespaces."""
_HOST_CALLS: Final = (
    "bpf perf_event_open syslog reboot kexec_load kexec_file_load init_module finit_module delete_module "
    "create_module query_module get_kernel_syms lookup_dcookie settimeofday stime clock_settime "
    "clock_settime64 swapon swapoff ioperm iopl vhangup nfsservctl bdflush fanotify_init move_pages "
    "migrate_pages add_key request_key keyctl"
)
"""Calls that affect the host's kernel, clock, memory, disks or keyrings (which are per user, not per task).
"""
_PROCESS_CALLS: Final = "kcmp pidfd_getfd process_madvise"
_RISKY: Final = (
    "io_uring_setup io_uring_enter io_uring_register userfaultfd vm86 vm86old uselib ustat sysfs _sysctl "
    "usr26 usr32"
)
_REFUSED: Final = frozenset(" ".join((_SANDBOX_CALLS, _HOST_CALLS, _PROCESS_CALLS, _RISKY)).split())
_SYS_CHROOT, _SYS_PACCT, _SYS_NICE = 18, 20, 23
_BY_CAPABILITY: Final = {
    _SYS_CHROOT: ("chroot",),
    _SYS_PACCT: ("acct",),
    _SYS_NICE: ("get_mempolicy", "mbind", "set_mempolicy", "set_mempolicy_home_node"),
}
"""Calls that are allowed only with a capability, by capability number."""
_NAMESPACES: Final = (0x00020000, 0x02000000, 0x04000000, 0x08000000, 0x10000000, 0x20000000, 0x40000000)
"""The clone flags for new mount, cgroup, UTS, IPC, user, pid and network namespaces."""
_PERSONALITIES: Final = (0, 0x0008, 0x20000, 0x20008, 0xFFFFFFFF)
"""The allowed personalities: Linux, 32-bit, each also with a 2.6 version number, and the query value. Others
disable memory protections.
"""
_FAMILIES: Final = (AF_UNIX, AF_INET, AF_INET6, AF_NETLINK, AF_PACKET)
"""The allowed socket families. i386's socketcall evades the list, because its arguments are in memory. It
stays allowed, since 32-bit C libraries create all their sockets with it.
"""


@cache
def filter_for(capabilities: tuple[int, ...]) -> bytes:
    """Return the seccomp filter for tasks with these capabilities. Raise OSError if it cannot be built."""
    return compile_filter(_rules(capabilities))


def _rules(capabilities: Collection[int]) -> Iterator[Rule]:
    refused = _REFUSED.union(
        *(names for needed, names in _BY_CAPABILITY.items() if needed not in capabilities)
    )
    # libseccomp copies socket rules to socketcall, where they conflict unless that call is already allowed.
    for call in sorted(calls(_NEWEST), key=lambda call: (call in _CONDITIONAL, call)):
        if call in refused:
            yield Rule(call, errno.EPERM)
        elif call in _CONDITIONAL:
            yield from _CONDITIONAL[call]
        else:
            yield Rule(call)


def _family_rules(call: str) -> Iterator[Rule]:
    """Allow _FAMILIES, and fail as a kernel without the family does, which programs expect.

    All 64 bits are compared, so upper bits, which the kernel ignores, cannot disguise a family.
    """
    for family in range(max(_FAMILIES) + 1):
        yield Rule(call, 0 if family in _FAMILIES else errno.EAFNOSUPPORT, Condition(0, EQUAL, family))
    yield Rule(call, errno.EAFNOSUPPORT, Condition(0, GREATER, max(_FAMILIES)))


_CONDITIONAL: Final = {
    "clone": (
        *(Rule("clone", errno.EPERM, Condition(0, MASKED_EQUAL, flag, flag)) for flag in _NAMESPACES),
        Rule("clone", 0, Condition(0, MASKED_EQUAL, sum(_NAMESPACES), 0)),
    ),
    "clone3": (),  # a filter cannot read its flags in memory; the C library falls back to clone
    "personality": tuple(Rule("personality", 0, Condition(0, EQUAL, each)) for each in _PERSONALITIES),
    "socket": tuple(_family_rules("socket")),
    "socketpair": tuple(_family_rules("socketpair")),
}
