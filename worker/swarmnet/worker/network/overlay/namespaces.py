"""Named network namespaces, created and entered without a fork.

A namespace is a file with nsfs mounted on it, as with `ip netns`. setns(2) affects only the calling thread,
so all of this runs on the data path's dedicated thread.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple, TypeVar, cast

from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.desired import ForeignNamespace
from swarmnet.host.system.libc import MNT_DETACH, check, libc
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.netlink.route_cache import RouteCache

T = TypeVar("T")
_CLONE_NEWNET: Final = 0x40000000
_MS_BIND: Final = 0x1000
FOREIGN_EGRESS: Final = "egress0"
"""The egress interface in another runtime's namespace, where that runtime may want eth1."""
_IPV6_SETTINGS: Final = (("accept_ra", "0"), ("addr_gen_mode", "1"), ("disable_ipv6", "0"))
"""Sysctls that allow only assigned IPv6 addresses: none from routers, and none derived from the MAC."""


def _thread_namespace() -> int:
    """Open the calling thread's network namespace and return the descriptor."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


class Adoption(NamedTuple):
    """The interfaces, egress and DNS that swarmnet provides in another program's network namespace."""

    first: int = 0
    """swarmnet's first interface is eth<first>."""
    is_alone: bool = True
    """The namespace had no other interface, so swarmnet also provides egress."""
    uses_resolver: bool = True
    """The namespace has no other DNS resolver, so swarmnet provides one."""
    interface: str = ""
    """The name that another runtime chose for the only endpoint's interface. It overrides `first`."""

    def link_name(self, position: int) -> str:
        """Return the name of swarmnet's n-th interface in the namespace, or "" if it can have none."""
        if self.interface:
            return {0: self.interface, 1: FOREIGN_EGRESS}.get(position, "")
        return f"eth{self.first + position}"

    def encode(self) -> str:
        return json.dumps(self if self.interface else self[:3])  # release 0.2.0 reads three fields


_NOT_ADOPTED: Final = Adoption()


class Namespaces:
    """The named network namespaces in one directory, with a routing socket for each one in use."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sockets: dict[str, Netlink] = {}
        self._caches: dict[str, RouteCache] = {}
        self._adopted_pids: dict[str, int] = {}
        self.foreign: Mapping[str, ForeignNamespace] = {}
        """The namespaces of other runtimes that `create` mounts, by name."""
        self._adoptions = {
            each.stem: Adoption(*json.loads(each.read_text())) for each in directory.glob("*.lent")
        }

    def path(self, name: str) -> Path:
        return self._directory / name

    def clean(self) -> None:
        """Delete the files of namespaces that a killed worker left half created or half removed."""
        mounted = set(self.names())
        for path in self._directory.iterdir():
            if path.stem not in mounted:
                path.unlink()
                self._adoptions.pop(path.stem, None)

    def names(self) -> list[str]:
        """Return the names of the mounted namespaces."""
        self._directory.mkdir(parents=True, exist_ok=True)
        nsfs = _nsfs_device()
        with os.scandir(self._directory) as files:
            mounted = sorted(each.name for each in files if each.stat().st_dev == nsfs)
        for name in self._caches.keys() - mounted:  # another program unmounted it
            self._drop_cache(name)
        return mounted

    def exists(self, name: str) -> bool:
        path = self.path(name)
        return path.exists() and self._mounted(path)

    def create(self, name: str) -> bool:
        """Create a namespace with forwarding and IPv6 off, or mount an adopted one. Return False if it
        exists."""
        path = self.path(name)
        self._directory.mkdir(parents=True, exist_ok=True)
        if self.exists(name):
            return False
        self._drop_cache(name)
        path.touch(mode=0o600)
        with _restoring_namespace():
            if name in self._adopted_pids:
                path.with_suffix(".lent").write_text(self._adoptions[name].encode())
                enter_namespace_of(self._adopted_pids[name])
            elif (foreign := self.foreign.get(name)) is not None:
                _enter(foreign.path)
                self._adoptions[name] = Adoption(is_alone=foreign.needs_egress, interface=foreign.interface)
                path.with_suffix(".lent").write_text(self._adoptions[name].encode())
            else:
                check(libc.unshare(_CLONE_NEWNET), "unshare")
            if self.adoption(name).is_alone:
                _disable_ipv6()
                Path("/proc/sys/net/ipv4/ip_forward").write_text(
                    "0"
                )  # a new namespace inherits the host's value
            mount_current(path)
        return True

    def adopt_namespace(self, name: str, pid: int) -> None:
        """Make `create` use the network namespace of the process `pid` for `name`.

        Raise FailedPrecondition if it is the host's namespace, and NotFound if there is no such process.
        """
        reserved = {
            self.adoption(other).first for other, other_pid in self._adopted_pids.items() if other_pid == pid
        }
        try:
            with _restoring_namespace():
                home = os.stat("/proc/thread-self/ns/net").st_ino
                enter_namespace_of(pid)
                if os.stat("/proc/thread-self/ns/net").st_ino == home:
                    raise FailedPrecondition(
                        f"process {pid} is in the host's own network namespace",
                        hint="Connect a process that has its own network namespace, such as a "
                        "container's: `docker run --network none`, or `unshare --net`.",
                    )
                links = {link for _, link in socket.if_nameindex()} - {"lo"}
                taken = links | {f"eth{first + at}" for first in reserved for at in (0, 1)}
                first = next(number for number in count() if f"eth{number}" not in taken)
                self._adoptions[name] = Adoption(first, not taken, not has_resolver())
        except OSError as error:
            raise NotFound(
                f"cannot open the network namespace of process {pid}: {error.strerror}",
                hint="Give the PID as seen from this host: `docker inspect --format '{{.State.Pid}}' NAME`.",
            ) from None
        self._adopted_pids[name] = pid

    def adoption(self, name: str) -> Adoption:
        return self._adoptions.get(name, _NOT_ADOPTED)

    def is_adopted(self, name: str) -> bool:
        """Report whether another program created the namespace, which may so have foreign interfaces."""
        return name in self._adoptions

    def resume_adoption(self, name: str, pid: int) -> bool:
        """Report whether `name` is the network namespace of the process `pid`, and remember it if so."""
        try:
            same = os.stat(self.path(name)).st_ino == os.stat(f"/proc/{pid}/ns/net").st_ino
        except OSError:
            return False
        if same:
            self._adopted_pids[name] = pid
        return same

    def remove(self, name: str) -> None:
        """Unmount and delete a namespace's file. The namespace exists as long as a process is in it."""
        self.release(name)
        self._drop_cache(name)
        self._adopted_pids.pop(name, None)
        path = self.path(name)
        if self.exists(name):
            check(libc.umount2(os.fsencode(path), MNT_DETACH), f"umount {path}")
        path.unlink(missing_ok=True)
        if self._adoptions.pop(name, None):
            path.with_suffix(".lent").unlink(missing_ok=True)

    @contextmanager
    def entered(self, name: str) -> Iterator[None]:
        """Move the calling thread into a namespace for the duration of the context."""
        descriptor = self.open(name)
        try:
            with _restoring_namespace():
                check(libc.setns(descriptor, _CLONE_NEWNET), f"setns {name}")
                yield
        finally:
            os.close(descriptor)

    def open(self, name: str) -> int:
        """Open a namespace and return the descriptor, which the caller must close."""
        return os.open(self.path(name), os.O_RDONLY | os.O_CLOEXEC)

    def netlink(self, name: str) -> Netlink:
        """Return the cached routing socket in a namespace. `release` or `remove` closes it."""
        if name not in self._sockets:
            with self.entered(name):
                self._sockets[name] = Netlink(NETLINK_ROUTE)
        return self._sockets[name]

    def cached(self, name: str, read: Callable[[Netlink], T], *, neighbours: bool = False) -> T:
        """Call `read` with a routing socket in a namespace, or return its previous result.

        The result is reused until a link, address, route or tc filter of the namespace changes, or with
        `neighbours` an ARP or forwarding entry. All calls for a namespace must agree on that option.
        """
        if name in self._caches and self._caches[name].is_stale():
            self._drop_cache(name)
        if name not in self._caches or read not in self._caches[name].results:
            with self.entered(name), closing(Netlink(NETLINK_ROUTE)) as netlink:
                if name not in self._caches:
                    self._caches[name] = RouteCache(neighbours=neighbours)
                self._caches[name].results[read] = read(netlink)
        return cast("T", self._caches[name].results[read])

    def _drop_cache(self, name: str) -> None:
        if name in self._caches:
            self._caches.pop(name).close()

    def enable_ipv6(self, name: str, links: Iterable[str]) -> None:
        """Turn on IPv6 for links in a namespace, without autoconfiguration. Raise OSError without IPv6."""
        with self.entered(name):
            allow_ipv6(links)

    def disable_ipv6(self, name: str, links: Iterable[str]) -> None:
        """Turn off IPv6 for links in a namespace. Do nothing if the kernel has no IPv6."""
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
        for name in list(self._caches):
            self._drop_cache(name)

    @staticmethod
    def _mounted(path: Path) -> bool:
        """Report whether nsfs is mounted on `path`. A file left by a crash is on the directory's device."""
        return path.stat().st_dev == _nsfs_device()


def _nsfs_device() -> int:
    return os.stat("/proc/self/ns/net").st_dev


@contextmanager
def in_namespace_of(pid: int) -> Iterator[None]:
    """Move the calling thread into a process's or thread's network namespace for the context."""
    with _restoring_namespace():
        enter_namespace_of(pid)
        yield


@contextmanager
def in_temporary_namespace() -> Iterator[None]:
    """Move the calling thread into a new, unnamed network namespace for the context."""
    with _restoring_namespace():
        check(libc.unshare(_CLONE_NEWNET), "unshare")
        yield


@contextmanager
def in_namespace_at(path: str) -> Iterator[None]:
    """Move the calling thread into the network namespace at `path` for the context."""
    with _restoring_namespace():
        _enter(path)
        yield


def mount_current(path: Path) -> None:
    """Mount the calling thread's network namespace on an existing file."""
    source = b"/proc/thread-self/ns/net"
    check(libc.mount(source, os.fsencode(path), b"none", _MS_BIND, None), f"mount on {path}")


def enter_namespace_of(pid: int) -> None:
    _enter(f"/proc/{pid}/ns/net")


def _enter(path: str) -> None:
    descriptor = os.open(path, os.O_NONBLOCK | os.O_RDONLY | os.O_CLOEXEC)
    try:
        check(libc.setns(descriptor, _CLONE_NEWNET), f"setns {path}")
    finally:
        os.close(descriptor)


@contextmanager
def _restoring_namespace() -> Iterator[None]:
    """Restore the calling thread's network namespace on exit, and abort the process if that fails."""
    home = _thread_namespace()
    try:
        yield
    finally:
        if libc.setns(home, _CLONE_NEWNET) != 0:
            os.abort()
        os.close(home)


@contextmanager
def temporary_namespace() -> Iterator[None]:
    """Move the calling thread into a new, empty network namespace for the duration of the context."""
    with _restoring_namespace():
        check(libc.unshare(_CLONE_NEWNET), "unshare")
        yield


def allow_ipv6(links: Iterable[str]) -> None:
    """Turn on IPv6 for links in the calling thread's namespace, without autoconfiguration."""
    for link in links:
        settings = Path("/proc/sys/net/ipv6/conf", link)
        for setting, value in _IPV6_SETTINGS:
            (settings / setting).write_text(value)


def forbid_ipv6(links: Iterable[str]) -> None:
    for link in links:
        Path("/proc/sys/net/ipv6/conf", link, "disable_ipv6").write_text("1")


def has_resolver() -> bool:
    """Report whether a socket is bound to the resolver's address, as in docker's user-defined networks."""
    raw = int.from_bytes(socket.inet_aton(RESOLVER_ADDRESS), sys.byteorder)
    return f" {raw:08X}:" in Path("/proc/thread-self/net/udp").read_text()


def _disable_ipv6() -> None:
    """Turn off IPv6 for new links, so they send no router solicitations or multicast reports."""
    with suppress(FileNotFoundError):  # a kernel without IPv6
        Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
