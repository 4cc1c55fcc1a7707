"""What a task may ask for of its kernel: capabilities, limits of its processes, settings of its namespaces.

Names and numbers are those of capabilities(7), getrlimit(2) and sysctl(8); texts those of docker.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final


def _words(text: str) -> list[str]:
    return text.split()


_CAPABILITIES: Final = _words(
    "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE "
    "NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT "
    "SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE "
    "AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ "
    "PERFMON BPF CHECKPOINT_RESTORE"
)
"""The capabilities in the order of their numbers, from 0."""
DEFAULT_CAPABILITIES: Final = frozenset(
    _words(
        "CHOWN DAC_OVERRIDE FOWNER FSETID KILL SETGID SETUID SETPCAP NET_BIND_SERVICE NET_RAW SYS_CHROOT "
        "AUDIT_WRITE SETFCAP"
    )
)
"""The capabilities that containers have by docker's default, without MKNOD."""
MORE_CAPABILITIES: Final = frozenset(
    _words(
        "IPC_LOCK IPC_OWNER SYS_NICE SYS_RESOURCE SYS_PACCT LEASE NET_BROADCAST WAKE_ALARM BLOCK_SUSPEND "
        "MKNOD"
    )
)
"""The capabilities that a service may ask for. With any other a task could undo its network or get at its
host. The devices that it makes with MKNOD cannot be opened."""
MAY_GAIN: Final = "SETUID"
"""Setuid programs such as sudo, and programs with file capabilities, get their rights only if a service adds
this capability by name. Otherwise they run with the rights of the user who starts them (no_new_privs)."""
ALL: Final = "ALL"

_RESOURCES: Final = _words(
    "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime"
)
LIMITS: Final[Mapping[str, int]] = {name: n for n, name in enumerate(_RESOURCES) if name != "as"}
"""Docker's names of resources, and their numbers in Linux."""

_SYSCTLS: Final = frozenset(
    _words(
        "kernel.msgmax kernel.msgmnb kernel.msgmni kernel.sem kernel.shmall kernel.shmmax kernel.shmmni "
        "kernel.shm_rmid_forced"
    )
)
USUAL_SYSCTLS: Final = (
    "net.ipv4.ip_unprivileged_port_start=0",
    "net.ipv4.ping_group_range=0 2147483647",
)
"""The settings of every task, as in docker: whatever user it runs as, it can use all of its ports and send
pings."""
_SYSCTL_FAMILIES: Final = ("net.", "fs.mqueue.")


def capability_name(text: str) -> str:
    """The name without its prefix, NET_RAW for `cap_net_raw`; empty if there is no such capability."""
    name = text.upper().removeprefix("CAP_")
    return name if name in _CAPABILITIES or name == ALL else ""


def capabilities_of(added: Iterable[str], dropped: Collection[str]) -> list[int]:
    """The numbers of the capabilities that a task gets."""
    kept = frozenset() if ALL in dropped else DEFAULT_CAPABILITIES - frozenset(dropped)
    return sorted(_CAPABILITIES.index(name) for name in kept | frozenset(added))


def is_namespaced(sysctl: str) -> bool:
    """Whether a task has a setting of that name for itself."""
    plain = all(part and "/" not in part for part in sysctl.split("."))
    return plain and (sysctl in _SYSCTLS or sysctl.startswith(_SYSCTL_FAMILIES))
