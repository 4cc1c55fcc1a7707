"""The capabilities, ulimits and sysctls that a task may request.

Names and numbers follow capabilities(7), getrlimit(2) and sysctl(8), spelled as in docker.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from posixpath import normpath
from typing import Final

from swarmnet.api.v1 import types_pb2 as types


def _words(text: str) -> list[str]:
    return text.split()


_CAPABILITIES: Final = _words(
    "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE "
    "NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT "
    "SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE "
    "AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ "
    "PERFMON BPF CHECKPOINT_RESTORE"
)
"""The capability names, indexed by number."""
DEFAULT_CAPABILITIES: Final = frozenset(
    _words(
        "CHOWN DAC_OVERRIDE FOWNER FSETID KILL SETGID SETUID SETPCAP NET_BIND_SERVICE NET_RAW SYS_CHROOT "
        "AUDIT_WRITE SETFCAP"
    )
)
"""Docker's default capabilities, without MKNOD."""
OPTIONAL_CAPABILITIES: Final = frozenset(
    _words(
        "IPC_LOCK IPC_OWNER SYS_NICE SYS_RESOURCE SYS_PACCT LEASE NET_BROADCAST WAKE_ALARM BLOCK_SUSPEND "
        "MKNOD"
    )
)
"""The capabilities that a service may add to the defaults. Any other would let a task reconfigure its network
or reach its host. Device nodes created with MKNOD cannot be opened.
"""
MAY_GAIN: Final = "SETUID"
"""The capability that a service must add explicitly to turn off no_new_privs. Without it, setuid programs
such as sudo and programs with file capabilities gain no privileges.
"""
ALL: Final = "ALL"
ROOT_ONLY_IF_RESTORED: Final = frozenset(_words("CHOWN DAC_OVERRIDE FOWNER FSETID SETFCAP SETGID SETPCAP"))
"""The default capabilities over files and identities. A service that drops one and adds it back means to keep
it for root, so another user does not get it.
"""

_USABLE_IN_DEV: Final = frozenset(_words("null zero full random urandom tty shm mqueue hugepages log"))
"""The devices that every task has, and the entries of a host's /dev that are no devices."""

_RESOURCES: Final = _words(
    "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime"
)
LIMITS: Final[Mapping[str, int]] = {name: n for n, name in enumerate(_RESOURCES) if name != "as"}
"""The Linux resource numbers by docker's ulimit names."""

_SYSCTLS: Final = frozenset(
    _words(
        "kernel.msgmax kernel.msgmnb kernel.msgmni kernel.sem kernel.shmall kernel.shmmax kernel.shmmni "
        "kernel.shm_rmid_forced"
    )
)
DEFAULT_SYSCTLS: Final = (
    "net.ipv4.ip_unprivileged_port_start=0",
    "net.ipv4.ping_group_range=0 2147483647",
)
"""The sysctls of every task. As in docker, they let any user bind low ports and send pings."""
_SYSCTL_FAMILIES: Final = ("net.", "fs.mqueue.")


def capability_name(text: str) -> str:
    """Normalize a capability name, such as `cap_net_raw` to NET_RAW. Return "" if it is unknown."""
    name = text.upper().removeprefix("CAP_")
    return name if name in _CAPABILITIES or name == ALL else ""


def capabilities_of(added: Iterable[str], dropped: Collection[str]) -> list[int]:
    """Return the numbers of a task's capabilities: the defaults minus `dropped`, plus `added`."""
    kept = frozenset() if ALL in dropped else DEFAULT_CAPABILITIES - frozenset(dropped)
    return sorted(_CAPABILITIES.index(name) for name in kept | frozenset(added))


def user_capabilities(spec: types.ServiceSpec) -> list[int]:
    """Return the numbers of the capabilities that a process task has if its user is not root."""
    is_all_dropped = ALL in spec.cap_drop
    restored = {name for name in ROOT_ONLY_IF_RESTORED if is_all_dropped or name in spec.cap_drop}
    return capabilities_of(set(spec.cap_add) - restored - {MAY_GAIN}, [ALL])


def may_gain(spec: types.ServiceSpec) -> bool:
    """Report whether setuid programs and file capabilities take effect in a task."""
    return MAY_GAIN in spec.cap_add and not spec.no_new_privileges


def device_warnings(spec: types.ServiceSpec) -> Iterator[str]:
    """Yield a warning for each bind mount that names devices which a task cannot open."""
    for mount in (each for each in spec.mounts if each.type == types.MOUNT_TYPE_BIND):
        top, _, inside = normpath(mount.source).strip("/").partition("/")
        if top == "dev" and inside.partition("/")[0] not in _USABLE_IN_DEV:
            yield (
                f"a task cannot open a device through the mount of {mount.source}: "
                "it has only null, zero, full, random, urandom and its own terminals"
            )


def is_namespaced(sysctl: str) -> bool:
    """Report whether a sysctl is namespaced, so that setting it affects only the task."""
    plain = all(part and "/" not in part for part in sysctl.split("."))
    return plain and (sysctl in _SYSCTLS or sysctl.startswith(_SYSCTL_FAMILIES))
