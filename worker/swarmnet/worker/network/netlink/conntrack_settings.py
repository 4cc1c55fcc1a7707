"""The sysctls of conntrack: its size, and the timeouts that keep idle connections working."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from swarmnet.core.network.firewall.quotas import UDP_IDLE_H
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.settings import Setting, sysctls

_SETTINGS: Final = Path("/proc/sys/net/netfilter")
"""The conntrack sysctls of the calling thread's namespace."""
_ESTABLISHED, _HALF_CLOSED = "nf_conntrack_tcp_timeout_established", "nf_conntrack_tcp_timeout_close_wait"
_TIMEOUTS: Final = {
    _ESTABLISHED: 2_000_000,
    _HALF_CLOSED: 2_000_000,
    "nf_conntrack_tcp_timeout_syn_sent": 3,
    "nf_conntrack_tcp_timeout_fin_wait": 300,
    "nf_conntrack_tcp_timeout_last_ack": 300,
    "nf_conntrack_udp_timeout": 120,
    "nf_conntrack_udp_timeout_stream": UDP_IDLE_H * 3600,
    "nf_conntrack_tcp_be_liberal": 1,
}
"""The conntrack settings of a sandbox, with timeouts in seconds.

Idle and half-closed TCP connections are kept as long as the kernel allows, and closing ones for longer than
the two minutes between the last retransmissions. Unanswered UDP is kept as RFC 4787 requires (REQ-5), unless
`quotas.sandbox_udp_timeouts` extends it. An unanswered SYN expires quickly, so that its retry can pick
another backend. Out-of-window packets are still translated, or the receiver would reset the connection.
"""


def is_empty() -> bool:
    """Report whether the calling thread's namespace has no conntrack entry."""
    with suppress(OSError):
        return int((_SETTINGS / "nf_conntrack_count").read_text()) == 0
    return False


def read_sysctl(name: str, default: int) -> int:
    """Return a setting under net/, or the kernel's `default` while its module is not loaded."""
    path = _SETTINGS.parent / name
    return int(path.read_text()) if path.exists() else default


def table_size() -> int:
    """Return the maximum number of conntrack entries on this host."""
    return read_sysctl("netfilter/nf_conntrack_max", 65536)


def set_timeouts() -> None:
    """Apply `_TIMEOUTS` in the calling thread's network namespace, which must be a sandbox."""
    for name, value in _TIMEOUTS.items():
        with suppress(FileNotFoundError):  # conntrack is not loaded
            (_SETTINGS / name).write_text(str(value))


def timeout_settings() -> Iterator[Setting]:
    """Return what `set_timeouts` sets."""
    return sysctls({f"netfilter/{name}": value for name, value in _TIMEOUTS.items()})


def tcp_timeouts() -> dict[str, int]:
    """Return the host's timeouts of TCP connections by state, except that of half-closed ones."""
    prefix = "nf_conntrack_tcp_timeout_"
    files = (each for each in _SETTINGS.glob(f"{prefix}*") if each.name != _HALF_CLOSED)
    found = {each.name.removeprefix(prefix): int(each.read_text()) for each in files}
    return {"established": 5 * 86400} | found  # the kernel's default, while its module is not loaded


def half_closed_setting(memory: Path) -> Setting:
    """Return what `extend_half_closed_timeout` sets."""
    least, found = (read_sysctl(f"netfilter/{each}", 0) for each in (_ESTABLISHED, _HALF_CLOSED))
    extend = partial(extend_half_closed_timeout, memory)
    return Setting(f"net.netfilter.{_HALF_CLOSED}", max(least, found), found, extend)


def extend_half_closed_timeout(memory: Path) -> None:
    """Raise the host's conntrack timeout of half-closed TCP connections to that of established ones.

    This affects all programs, so it is only for kernels without timeout policies.
    The previous value is saved in the file `memory`.
    """
    with suppress(FileNotFoundError):
        for_open = int((_SETTINGS / _ESTABLISHED).read_text())
        previous = int((_SETTINGS / _HALF_CLOSED).read_text())
        if previous < for_open:
            if not memory.exists():
                replace_file(memory, str(previous).encode(), durable=False)
            (_SETTINGS / _HALF_CLOSED).write_text(str(for_open))


def restore_half_closed_timeout(memory: Path) -> None:
    """Restore the timeout that `extend_half_closed_timeout` saved in the file `memory`."""
    if memory.exists():
        with suppress(FileNotFoundError):
            (_SETTINGS / _HALF_CLOSED).write_text(memory.read_text())
        memory.unlink()
