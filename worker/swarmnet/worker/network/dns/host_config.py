"""The host's own name resolution settings, from resolv.conf(5) and hosts(5)."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from swarmnet.core.network.dns.names import Address

_MAX_SERVERS: Final = 3
_CHECK_PERIOD_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class HostConfig:
    servers: tuple[str, ...]
    search: tuple[str, ...]
    hosts: dict[str, list[Address]]
    """Addresses by lower-case name, except loopback ones, which mean something else in a sandbox."""


class HostFiles:
    """A cache of the host's settings, which follows changes of the files within a second."""

    def __init__(self, resolv_conf: Path, hosts: Path = Path("/etc/hosts")) -> None:
        self._paths = resolv_conf, hosts
        self._versions: list[tuple[int, ...]] = []
        self._check_at = 0.0
        self._config = HostConfig((), (), {})

    def read(self, now: float) -> HostConfig:
        if now >= self._check_at:
            self._check_at = now + _CHECK_PERIOD_S
            with suppress(OSError):  # out of descriptors, for example: keep the settings, and retry
                if (versions := list(map(_version, self._paths))) != self._versions:
                    self._config, self._versions = _parse(*self._paths), versions
        return self._config


def _version(path: Path) -> tuple[int, ...]:
    try:
        status = path.stat()
    except FileNotFoundError:
        return ()
    return status.st_ino, status.st_ctime_ns, status.st_size


def _parse(resolv_conf: Path, hosts_file: Path) -> HostConfig:
    servers, search, hosts = list[str](), list[str](), dict[str, list[Address]]()
    for keyword, *values in _lines(resolv_conf):
        if keyword in ("search", "domain"):
            search = values
        elif keyword == "nameserver":
            with suppress(ValueError):
                servers.append(str(ip_address(values[0])))
    for text, *names in _lines(hosts_file):
        with suppress(ValueError):
            address = ip_address(text)
            for name in () if address.is_loopback else names:
                hosts.setdefault(name.lower(), []).append(address)
    return HostConfig(tuple(servers[:_MAX_SERVERS]) or ("127.0.0.1",), tuple(search), hosts)


def _lines(path: Path) -> Iterator[list[str]]:
    """Yield the words of each line that has at least two, without comments."""
    with suppress(FileNotFoundError):
        for line in path.read_text("utf-8-sig", errors="replace").splitlines():
            if len(words := line.partition("#")[0].partition(";")[0].split()) > 1:
                yield words
