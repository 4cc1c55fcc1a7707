"""Tracking of every host's IPsec security associations (SAs), and a check of their final state.

The kernel announces each SA that it adds or deletes (XFRMNLGRP_SA of linux/xfrm.h), in order. The number of
epochs that a host can receive is therefore known at every instant, without polling.
"""

import errno
import select
import socket
import struct
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from types import TracebackType
from typing import Final, NamedTuple, Self

from swarmnet.cli.lab.demo.wire import in_namespace
from swarmnet.core.network.datapath.xfrm import Policy, Sa
from swarmnet.core.network.keys.derivation import FALLBACK_BIT, split_spi
from swarmnet.lab import Host, Lab
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import NETLINK_XFRM, Netlink

_GROUP_SA: Final = 1 << 2
_NEW: Final = (0x10, 0x1A)
"""XFRM_MSG_NEWSA and XFRM_MSG_UPDSA."""
_DELETED: Final = 0x11
_FLUSHED: Final = 0x1C
_ID_OF_NEW: Final = 56
"""The offset of xfrm_id in xfrm_usersa_info."""
_SO_RCVBUFFORCE: Final = 33
_BUFFER_BYTES: Final = 16 << 20
_HEADER: Final = struct.Struct("=IHHII")
_POLL_S: Final = 0.2


class _Id(NamedTuple):
    destination: bytes
    spi: int


class Monitor:
    """A context manager that follows SA notifications. Enter it before any host has an SA."""

    def __init__(self, lab: Lab, hosts: tuple[Host, ...]) -> None:
        self._sockets = {
            in_namespace(lab.network_namespace(host), open_listener): host.name for host in hosts
        }
        self._known: dict[str, set[_Id]] = {host.name: set() for host in hosts}
        self._of_host: dict[tuple[str, int], Counter[int]] = defaultdict(Counter)
        self._of_network: dict[int, Counter[int]] = defaultdict(Counter)
        self.max_host_epochs = 0
        self.max_swarm_epochs = 0
        self.changes = 0
        self.missed = 0
        """The number of times the kernel dropped notifications."""
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._done.set()
        self._thread.join()

    def known(self, host: Host) -> int:
        """Return the number of SAs that the host should have according to the notifications."""
        return len(self._known[host.name])

    def _watch(self) -> None:
        while not self._done.is_set():
            for sock in select.select(list(self._sockets), [], [], _POLL_S)[0]:
                self._read(sock, self._sockets[sock])

    def _read(self, listener: socket.socket, host: str) -> None:
        try:
            data = listener.recv(1 << 16)
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            self.missed += 1
            return
        for kind, body in messages(data):
            self.changes += 1
            if kind in _NEW:
                self._add(host, _id_at(body, _ID_OF_NEW))
            elif kind == _DELETED:
                self._remove(host, _id_at(body, 0))
            elif kind == _FLUSHED:
                for association in list(self._known[host]):
                    self._remove(host, association)

    def _add(self, host: str, id_: _Id) -> None:
        # A peer's silence during a restart adds fallback SAs, which belong to their native SAs' epochs.
        if id_ in self._known[host] or _Id(id_.destination, id_.spi ^ FALLBACK_BIT) in self._known[host]:
            return
        self._known[host].add(id_)
        network, _, epoch = split_spi(id_.spi)
        for counter in (self._of_host[host, network], self._of_network[network]):
            counter[epoch] += 1
        self.max_host_epochs = max(self.max_host_epochs, len(self._of_host[host, network]))
        self.max_swarm_epochs = max(self.max_swarm_epochs, len(self._of_network[network]))

    def _remove(self, host: str, id_: _Id) -> None:
        if id_ not in self._known[host]:
            return
        self._known[host].remove(id_)
        network, _, epoch = split_spi(id_.spi)
        for counter in (self._of_host[host, network], self._of_network[network]):
            counter[epoch] -= 1
            if not counter[epoch]:
                del counter[epoch]


def open_listener() -> socket.socket:
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, NETLINK_XFRM)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    sock.bind((0, _GROUP_SA))
    return sock


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at + _HEADER.size <= len(data):
        length, kind, *_ = _HEADER.unpack_from(data, at)
        yield kind, data[at + _HEADER.size : at + length]
        at += length + (-length % 4)


def _id_at(body: bytes, offset: int) -> _Id:
    return _Id(body[offset : offset + 4], int.from_bytes(body[offset + 16 : offset + 20], "big"))


def list_xfrm(lab: Lab, host: Host) -> tuple[list[Sa], list[Policy]]:
    """Return the host's SAs, without their keys and their fallback SAs, and its policies."""
    netlink = in_namespace(lab.network_namespace(host), lambda: Netlink(NETLINK_XFRM))
    try:
        return [sa for sa, _ in xfrm.list_sas(netlink) if not sa.fallback], xfrm.list_policies(netlink)
    finally:
        netlink.close()


def leftovers(lab: Lab, monitor: Monitor, hosts: tuple[Host, ...], networks: Mapping[int, int]) -> list[str]:
    """Describe how the hosts' SAs and policies differ from the expected state and from the monitor's count.

    Each direction between two hosts must have exactly one SA, of the current epoch, at both ends. `networks`
    maps each network's index to its current epoch. Every network has a task on every host.
    """
    differences = []
    by_host = {host.name: list_xfrm(lab, host) for host in hosts}
    for host in hosts:
        sas, policies = by_host[host.name]
        wanted = Counter(
            (index, epoch % 16, source, target)
            for index, epoch in networks.items()
            for peer in hosts
            if peer is not host
            for source, target in ((host.address, peer.address), (peer.address, host.address))
        )
        seen = Counter((sa.reqid, split_spi(sa.spi)[2], sa.source, sa.destination) for sa in sas)
        differences += [f"{host.name} has {dict(seen - wanted)} too many"] if seen - wanted else []
        differences += [f"{host.name} lacks {dict(wanted - seen)}"] if wanted - seen else []
        known = monitor.known(host)
        differences += (
            [f"{host.name}: {len(sas)} SAs, {known} according to notifications"] if len(sas) != known else []
        )
        expected = len(networks) * (2 + len(hosts) - 1)
        differences += [f"{host.name} has {len(policies)} policies"] if len(policies) != expected else []
    return differences + _unpaired(by_host)


def _unpaired(by_host: dict[str, tuple[list[Sa], list[Policy]]]) -> list[str]:
    """Describe the SAs that exist at only one end, or whose ends have different keys."""
    ends = Counter(
        (sa.source, sa.destination, sa.spi, sa.fingerprint) for sas, _ in by_host.values() for sa in sas
    )
    return [
        f"SA {spi:#010x} {source} to {to} is at {n} ends"
        for (source, to, spi, _), n in ends.items()
        if n != 2
    ]
