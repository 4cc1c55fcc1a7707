"""Named network namespaces, made and entered by the data path's own thread without a fork.

A namespace is a file with nsfs mounted on it, as `ip netns` has it. Entering one (setns(2)) changes the
calling thread only, so all of this belongs to one dedicated thread; the others stay where they are.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.host.system.libc import MNT_DETACH, check, libc
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink

_CLONE_NEWNET: Final = 0x40000000
_MS_BIND: Final = 0x1000
_IPV6_SETTINGS: Final = (("accept_ra", "0"), ("addr_gen_mode", "1"), ("disable_ipv6", "0"))
"""No addresses but the managers' own: none from routers, none made from the MAC."""


def _thread_namespace() -> int:
    """A descriptor of the calling thread's own namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


class Adoption(NamedTuple):
    """What is ours in a namespace that was lent, and what is left to who has it."""

    first: int = 0
    """Our first interface is eth<first>."""
    is_alone: bool = True
    """There was no other: it gets a way out, too."""
    uses_resolver: bool = True
    """Nobody else answers questions for names there."""


_OWN: Final = Adoption()


class Namespaces:
    """The namespaces under one directory, and a routing socket in each that is in use."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sockets: dict[str, Netlink] = {}
        self._lent: dict[str, int] = {}
        self._guests = {
            each.stem: Adoption(*json.loads(each.read_text())) for each in directory.glob("*.lent")
        }

    def path(self, name: str) -> Path:
        return self._directory / name

    def clean(self) -> None:
        """Remove what a process that was killed left of namespaces half made or half removed."""
        mounted = set(self.names())
        for path in self._directory.iterdir():
            if path.stem not in mounted:
                path.unlink()
                self._guests.pop(path.stem, None)

    def names(self) -> list[str]:
        """The names of the namespaces that are mounted."""
        self._directory.mkdir(parents=True, exist_ok=True)
        return sorted(path.name for path in self._directory.iterdir() if self._mounted(path))

    def create(self, name: str) -> bool:
        """Make the namespace. False: it is there. It forwards nothing, and IPv6 is off for its links."""
        path = self.path(name)
        self._directory.mkdir(parents=True, exist_ok=True)
        if path.exists() and self._mounted(path):
            return False
        path.touch(mode=0o600)
        with _returning():
            if name in self._lent:
                path.with_suffix(".lent").write_text(json.dumps(self._guests[name]))
                enter_namespace_of(self._lent[name])
            else:
                check(libc.unshare(_CLONE_NEWNET), "unshare")
            if self.adoption(name).is_alone:
                _disable_ipv6()
                Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # the host's is taken over
            source = b"/proc/thread-self/ns/net"
            check(libc.mount(source, os.fsencode(path), b"none", _MS_BIND, None), f"mount on {path}")
        return True

    def adopt_namespace(self, name: str, pid: int) -> None:
        """`create` is to take that process's namespace. FailedPrecondition if it is the host's."""
        reserved = {self.adoption(other).first for other, its in self._lent.items() if its == pid}
        try:
            with _returning():
                home = os.stat("/proc/thread-self/ns/net").st_ino
                enter_namespace_of(pid)
                if os.stat("/proc/thread-self/ns/net").st_ino == home:
                    raise FailedPrecondition(
                        f"process {pid} is in the host's own network namespace",
                        hint="Only one with a network namespace of its own can be connected, such as a "
                        "container's: `docker run --network none`, or `unshare --net`.",
                    )
                links = {link for _, link in socket.if_nameindex()} - {"lo"}
                taken = links | {f"eth{first + at}" for first in reserved for at in (0, 1)}
                first = next(number for number in count() if f"eth{number}" not in taken)
                self._guests[name] = Adoption(first, not taken, not _has_resolver())
        except OSError as error:
            raise NotFound(
                f"process {pid} has no network namespace here: {error.strerror}",
                hint="Give the process id as this host numbers it: "
                "`docker inspect --format '{{.State.Pid}}' NAME`.",
            ) from None
        self._lent[name] = pid

    def adoption(self, name: str) -> Adoption:
        return self._guests.get(name, _OWN)

    def is_adopted(self, name: str) -> bool:
        """Whether there may be interfaces in it that are not ours."""
        return name in self._guests

    def resume_adoption(self, name: str, pid: int) -> bool:
        """Whether the namespace is that of the process, which is so taken up again."""
        try:
            same = os.stat(self.path(name)).st_ino == os.stat(f"/proc/{pid}/ns/net").st_ino
        except OSError:
            return False
        if same:
            self._lent[name] = pid
        return same

    def remove(self, name: str) -> None:
        """Take the name away. The namespace lives on while a process is in it."""
        self.release(name)
        self._lent.pop(name, None)
        path = self.path(name)
        if path.exists() and self._mounted(path):
            check(libc.umount2(os.fsencode(path), MNT_DETACH), f"umount {path}")
        path.unlink(missing_ok=True)
        if self._guests.pop(name, None):
            path.with_suffix(".lent").unlink(missing_ok=True)

    @contextmanager
    def entered(self, name: str) -> Iterator[None]:
        """The calling thread is in the namespace meanwhile."""
        descriptor = self.open(name)
        try:
            with _returning():
                check(libc.setns(descriptor, _CLONE_NEWNET), f"setns {name}")
                yield
        finally:
            os.close(descriptor)

    def open(self, name: str) -> int:
        """A descriptor of the namespace, for the caller to close."""
        return os.open(self.path(name), os.O_RDONLY | os.O_CLOEXEC)

    def netlink(self, name: str) -> Netlink:
        """The routing socket in the namespace; `release` or `remove` closes it."""
        if name not in self._sockets:
            with self.entered(name):
                self._sockets[name] = Netlink(NETLINK_ROUTE)
        return self._sockets[name]

    def enable_ipv6(self, name: str, links: Iterable[str]) -> None:
        """Let the links have the IPv6 addresses they are given, and no others. OSError without IPv6 here."""
        with self.entered(name):
            allow_ipv6(links)

    def disable_ipv6(self, name: str, links: Iterable[str]) -> None:
        """Turns IPv6 off for these links where it is on for new ones. Does nothing without IPv6 here."""
        with self.entered(name), suppress(FileNotFoundError):
            forbid_ipv6(links)

    def bypass_netfilter(self, name: str) -> None:
        """Keep the namespace's bridged frames out of br_netfilter, which costs a tenth of their CPU time."""
        with self.entered(name), suppress(FileNotFoundError):  # the module is not loaded
            for family in ("ip", "ip6", "arp"):
                Path(f"/proc/sys/net/bridge/bridge-nf-call-{family}tables").write_text("0")

    def release(self, name: str) -> None:
        netlink = self._sockets.pop(name, None)
        if netlink is not None:
            netlink.close()

    def close(self) -> None:
        for name in list(self._sockets):
            self.release(name)

    @staticmethod
    def _mounted(path: Path) -> bool:
        """Whether nsfs is mounted there; a file that a crash left is on the directory's device."""
        return path.stat().st_dev == Path("/proc/self/ns/net").stat().st_dev


@contextmanager
def in_namespace_of(pid: int) -> Iterator[None]:
    """The calling thread is in that process's or thread's namespace meanwhile."""
    with _returning():
        enter_namespace_of(pid)
        yield


def enter_namespace_of(pid: int) -> None:
    descriptor = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        check(libc.setns(descriptor, _CLONE_NEWNET), f"setns of process {pid}")
    finally:
        os.close(descriptor)


@contextmanager
def _returning() -> Iterator[None]:
    """The calling thread is back in its namespace afterwards; if it can't be, the process ends."""
    home = _thread_namespace()
    try:
        yield
    finally:
        if libc.setns(home, _CLONE_NEWNET) != 0:
            os.abort()
        os.close(home)


def allow_ipv6(links: Iterable[str]) -> None:
    """What `Namespaces.enable_ipv6` does, in the namespace that the calling thread is in."""
    for link in links:
        settings = Path("/proc/sys/net/ipv6/conf", link)
        for setting, value in _IPV6_SETTINGS:
            (settings / setting).write_text(value)


def forbid_ipv6(links: Iterable[str]) -> None:
    for link in links:
        Path("/proc/sys/net/ipv6/conf", link, "disable_ipv6").write_text("1")


def _has_resolver() -> bool:
    """Whether somebody has a socket at the resolver's address, as docker has in its user-defined networks."""
    raw = int.from_bytes(socket.inet_aton(RESOLVER_ADDRESS), sys.byteorder)
    return f" {raw:08X}:" in Path("/proc/thread-self/net/udp").read_text()


def _disable_ipv6() -> None:
    """No link-local addresses, router solicitations or multicast reports on links made from now on."""
    with suppress(FileNotFoundError):  # a kernel without IPv6
        Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
