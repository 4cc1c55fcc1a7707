"""The sysctls of conntrack: its size, and the timeouts that keep idle connections working."""

from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.network.nat.quotas import TIME_WAIT_S, UDP_IDLE_H
from swarmnet.host.system import conntrack_size
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.settings import Setting, sysctls

log = structlog.get_logger()

_SETTINGS: Final = Path("/proc/sys/net/netfilter")
"""The conntrack sysctls of the calling thread's namespace."""
_ESTABLISHED, _HALF_CLOSED = "nf_conntrack_tcp_timeout_established", "nf_conntrack_tcp_timeout_close_wait"
_TIME_WAIT, _DEFAULT_TIME_WAIT_S = "nf_conntrack_tcp_timeout_time_wait", 120
_SAVED_AS: Final = {_HALF_CLOSED: "half-closed", _TIME_WAIT: "time-wait"}
_TIMEOUTS: Final = {
    _ESTABLISHED: 2_000_000,
    _HALF_CLOSED: 2_000_000,
    _TIME_WAIT: TIME_WAIT_S,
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
    """Return the maximum number of conntrack entries on this host, or a huge one if it has no limit."""
    return read_sysctl("netfilter/nf_conntrack_max", 65536) or 1 << 24


def enlarge_table() -> None:
    """Raise the table's limit and hash size to suit the host's memory, where this process may. It blocks."""
    for name, value in conntrack_size.too_small().items():
        try:
            conntrack_size.path_of(name).write_text(str(value))
        except OSError as error:
            _note_refusal(name, value, error.strerror)
        else:
            log.info("conntrack table enlarged", setting=name, to=value)


@cache
def _note_refusal(setting: str, value: int, reason: str | None) -> None:
    """Log once for each setting. It is no warning, because every worker in a container or a lab meets it."""
    log.info("conntrack table not enlarged", setting=setting, to=value, reason=reason)


def set_timeouts() -> None:
    """Apply `_TIMEOUTS` in the calling thread's network namespace, which must be a sandbox."""
    for name, value in _TIMEOUTS.items():
        with suppress(FileNotFoundError):  # conntrack is not loaded
            (_SETTINGS / name).write_text(str(value))


def timeout_settings() -> Iterator[Setting]:
    """Return what `set_timeouts` sets."""
    return sysctls({f"netfilter/{name}": value for name, value in _TIMEOUTS.items()})


def tcp_timeouts() -> dict[str, int]:
    """Return the host's timeouts of TCP connections by state, except that of half-closed ones.

    `TIME_WAIT_S` replaces the kernel's default, but not an operator's choice.
    """
    prefix = "nf_conntrack_tcp_timeout_"
    files = (each for each in _SETTINGS.glob(f"{prefix}*") if each.name != _HALF_CLOSED)
    found = {each.name.removeprefix(prefix): int(each.read_text()) for each in files}
    if found.get("time_wait") in (None, _DEFAULT_TIME_WAIT_S):
        found["time_wait"] = TIME_WAIT_S
    return {"established": 5 * 86400} | found  # the kernel's default, while its module is not loaded


def host_timeout_settings(run_dir: Path) -> Iterator[Setting]:
    """Yield the host's timeouts of half-closed and finished connections, as `quotas.host_timeouts` has them.

    They affect all programs, so they are only for kernels without timeout policies. Restoring one saves its
    previous value in `run_dir`.
    """
    tcp = tcp_timeouts()
    with suppress(FileNotFoundError):  # conntrack is not loaded
        found = {name: int((_SETTINGS / name).read_text()) for name in _SAVED_AS}
        wanted = {_HALF_CLOSED: max(tcp["established"], found[_HALF_CLOSED]), _TIME_WAIT: tcp["time_wait"]}
        for name, value in wanted.items():
            change = partial(_change, name, value, run_dir / _SAVED_AS[name])
            yield Setting(f"net.netfilter.{name}", value, found[name], change)


def _change(name: str, value: int, memory: Path) -> None:
    if not memory.exists():
        replace_file(memory, (_SETTINGS / name).read_bytes().strip(), durable=False)
    (_SETTINGS / name).write_text(str(value))


def set_host_timeouts(run_dir: Path) -> None:
    """Apply `host_timeout_settings`."""
    for each in host_timeout_settings(run_dir):
        if each.found != each.wanted:
            each.restore()


def restore_host_timeouts(run_dir: Path) -> None:
    """Give the host the timeouts that it had before `set_host_timeouts`."""
    for name, file in _SAVED_AS.items():
        if (memory := run_dir / file).exists():
            with suppress(FileNotFoundError):
                (_SETTINGS / name).write_text(memory.read_text())
            memory.unlink()
