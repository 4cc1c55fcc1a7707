"""The sockets of path probes: UDP senders and a tap on the host, and a receiver on each VXLAN device."""

import asyncio
import errno
import select
import socket
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from swarmnet.core.network.datapath import frames as bpf
from swarmnet.core.network.datapath.xfrm import ANY, ANY_V6, Action, Direction, Policy
from swarmnet.core.network.paths.probe import ETHERTYPE, HEADER_BYTES, PAYLOAD_BYTES, TAG_BYTES
from swarmnet.core.network.paths.wrong_sources import Frame
from swarmnet.host.system.socket_filter import attach_filter
from swarmnet.worker.network.gossip.datagrams import PMTUDISC_PROBE, never_fragment
from swarmnet.worker.network.ipsec.mappings import Mappings
from swarmnet.worker.network.ipsec.xfrm import put_policy
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink, family_of
from swarmnet.worker.network.overlay import tunnels
from swarmnet.worker.network.overlay.namespaces import in_namespace_at
from swarmnet.worker.network.paths.frame_tap import FrameTap, Wanted
from swarmnet.worker.network.paths.traffic import count_sent

log = structlog.get_logger()

_SO_NO_CHECK, _SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 11, 32, 33
_IP_XFRM_POLICY, _IPV6_XFRM_POLICY, _UDP_NO_CHECK6_TX = 17, 35, 101
_SOL_PACKET, _PACKET_IGNORE_OUTGOING, _EVERY_PROTOCOL = 263, 23, socket.htons(3)
_PACKET_STATISTICS: Final = 6
_IPV4_WITHOUT_OPTIONS: Final = 0x45
_POLICY_INFO_BYTES: Final = 168
_BUFFER_BYTES: Final = 1 << 23
_MAX_READS: Final = 8192
"""The most frames that one tick reads from a network, so that a flood cannot occupy the worker."""


class Sender(NamedTuple):
    """The settings of a sending socket. With an `spi` it uses that SA, whatever the peer's policy selects."""

    address: str
    encrypted: bool
    reqid: int = 0
    spi: int = 0


class Device(NamedTuple):
    """One of a network's VXLAN devices."""

    network_id: str
    port: int


class ProbeSockets:
    """Sends and receives probes. `namespace_of` returns the path of a network's namespace, given its ID."""

    def __init__(self, namespace_of: Callable[[str], Path]) -> None:
        self._namespace_of = namespace_of
        self._senders: dict[Sender, socket.socket] = {}
        self._receivers: dict[Device, tuple[socket.socket, int]] = {}
        """Each device's socket and the inode of its namespace."""
        self._by_descriptor: dict[int, socket.socket] = {}
        self._broken: set[socket.socket] = set()
        self._poll = select.poll()
        self._mappings: Mappings | None = None
        self._tap: socket.socket | None = None
        self._frame_tap: FrameTap | None = None
        self._last_error = ""
        self.overflows = 0
        """The number of times that `receive` found that a full socket had dropped frames."""

    async def listen(self, devices: Collection[Device]) -> frozenset[Device]:
        """Receive on exactly these devices, and return those on which that is possible."""
        stale = []
        for device, (receiver, inode) in list(self._receivers.items()):
            # A socket would keep an unmounted namespace, and with it the VNI, in use.
            if device not in devices or receiver in self._broken or inode != self._inode(device.network_id):
                del self._receivers[device], self._by_descriptor[receiver.fileno()]
                self._poll.unregister(receiver)
                stale.append(receiver)
        self._broken.clear()
        if stale:
            await asyncio.to_thread(_close_all, stale)  # each waits for an RCU grace period
        for device in list(devices):
            if device not in self._receivers and (inode := self._inode(device.network_id)):
                try:
                    namespace = self._namespace_of(device.network_id)
                    receiver = await asyncio.to_thread(_open_receiver, namespace, device.port)
                except OSError as error:
                    self._warn(error)
                    continue
                self._receivers[device], self._by_descriptor[receiver.fileno()] = (receiver, inode), receiver
                self._poll.register(receiver, select.POLLIN)
        return frozenset(self._receivers)

    def receive(self) -> list[bytes]:
        """Return the payloads that have arrived since the last call, without their padding."""
        payloads = []
        for descriptor, _ in self._poll.poll(0):
            receiver = self._by_descriptor[descriptor]
            try:
                for _ in range(_MAX_READS):
                    payloads.append(receiver.recv(PAYLOAD_BYTES))
            except BlockingIOError:
                pass
            except OSError:  # the device went down or was replaced
                self._broken.add(receiver)
            self.overflows += any(receiver.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)[4:])  # tp_drops
        return payloads

    async def sources(self, *, is_wanted: bool) -> list[tuple[bytes, bytes]] | None:
        """Return the tag and packed source address of each new plain probe, or None if they cannot be seen.

        A VXLAN device hides the source, so this listens on the host, for as long as that `is_wanted`.
        """
        if not is_wanted:
            if (tap := self._tap) is not None:
                self._tap = None
                await asyncio.to_thread(tap.close)
            return []
        found = []
        try:
            self._tap = self._tap or _open_tap()
            for _ in range(_MAX_READS):
                packet = self._tap.recv(128)
                source = packet[12:16] if _IPV4_WITHOUT_OPTIONS in packet[:1] else packet[8:24]
                found.append((packet[-TAG_BYTES:], source))
        except BlockingIOError:
            pass
        except OSError as error:
            self._warn(error)
            return None
        return found

    async def stray_frames(self, wanted: Wanted | None) -> list[Frame]:
        """Return a sample of the `wanted` frames that have arrived. With None, stop listening for them."""
        if wanted is None:
            if (tap := self._frame_tap) is not None:
                self._frame_tap = None
                await asyncio.to_thread(tap.close)
            return []
        try:
            self._frame_tap = self._frame_tap or FrameTap(wanted)
            return self._frame_tap.read(wanted)
        except OSError as error:
            self._warn(error)
            return []

    def count_sent(self, network_id: str) -> int | None:
        return count_sent(self._namespace_of(network_id))

    def source_ports(self) -> dict[str, int]:
        """Return the new source ports of peers' ESP in UDP, by address. The first call begins to listen."""
        try:
            self._mappings = self._mappings or Mappings()
        except OSError as error:
            self._warn(error)
            return {}
        return self._mappings.take()

    def send(self, sender: Sender, datagram: bytes, destination: tuple[str, int]) -> bool:
        """Send a datagram, and return False if this host lacked a socket or buffer space for it.

        A refusal by the host's firewall or routes is a loss, which the peer reports.
        """
        sock = self._senders.get(sender)
        try:
            if sock is None:
                sock = self._senders[sender] = _open_sender(sender)
            sock.sendto(datagram, destination)
        except OSError as error:
            if sock is None:
                self._warn(error)
            return sock is not None and error.errno not in (errno.EAGAIN, errno.ENOBUFS, errno.ENOMEM)
        return True

    def keep_senders(self, senders: Collection[Sender]) -> None:
        _close_all([self._senders.pop(each) for each in self._senders.keys() - senders])

    def close(self) -> None:
        self.keep_senders(())
        if self._tap is not None:
            self._tap.close()
            self._tap = None
        if self._frame_tap is not None:
            self._frame_tap.close()
            self._frame_tap = None
        if self._mappings is not None:
            self._mappings.close()
            self._mappings = None
        _close_all(self._by_descriptor.values())
        self._receivers, self._by_descriptor, self._poll = {}, {}, select.poll()

    def _inode(self, network_id: str) -> int:
        try:
            return self._namespace_of(network_id).stat().st_ino
        except OSError:
            return 0

    def _warn(self, error: OSError) -> None:
        if self._last_error != str(error):
            self._last_error = str(error)
            log.warning("failed to open a socket for path probes", error=self._last_error)


def _close_all(sockets: Iterable[socket.socket]) -> None:
    for each in sockets:
        each.close()


def _open_receiver(namespace: Path, port: int) -> socket.socket:
    with in_namespace_at(str(namespace)), ExitStack() as on_error:
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            name = next((each.name for each in tunnels.find(netlink) if each.port == port), None)
        if name is None:
            raise OSError(errno.ENODEV, f"there is no VXLAN device with port {port}")
        sock = on_error.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
        sock.setblocking(False)
        _enlarge(sock, socket.SO_RCVBUF, _SO_RCVBUFFORCE)
        sock.bind((name, ETHERTYPE))
        on_error.pop_all()
        return sock


def _open_tap() -> socket.socket:
    """Open a socket for the probes that reach the host. A raw UDP socket would clone every datagram."""
    program: tuple[bpf.Line, ...] = (
        bpf.Step(bpf.BYTE, 0),
        bpf.Step(bpf.EQUAL, _IPV4_WITHOUT_OPTIONS, no="ipv6"),
        *_keep_probe(protocol_at=9, vxlan_at=28),
        "ipv6",
        *_keep_probe(protocol_at=6, vxlan_at=48),
        "other",
        bpf.Step(bpf.RETURN, 0),
    )
    with ExitStack() as on_error:
        sock = on_error.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, _EVERY_PROTOCOL))
        sock.setblocking(False)
        sock.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        _enlarge(sock, socket.SO_RCVBUF, _SO_RCVBUFFORCE)
        attach_filter(sock, bpf.assemble(program))
        on_error.pop_all()
        return sock


def _keep_probe(*, protocol_at: int, vxlan_at: int) -> tuple[bpf.Step, ...]:
    """Return instructions that keep a probe's IP packet up to the end of its tag, or jump to "other"."""
    return (
        bpf.Step(bpf.BYTE, protocol_at),
        bpf.Step(bpf.EQUAL, socket.IPPROTO_UDP, no="other"),
        bpf.Step(bpf.HALF, vxlan_at + HEADER_BYTES - 2),
        bpf.Step(bpf.EQUAL, ETHERTYPE, no="other"),
        bpf.Step(bpf.RETURN, vxlan_at + HEADER_BYTES + TAG_BYTES),
    )


def _open_sender(sender: Sender) -> socket.socket:
    with ExitStack() as on_error:
        sock = on_error.enter_context(socket.socket(family_of(sender.address), socket.SOCK_DGRAM))
        ipv6 = sock.family == socket.AF_INET6
        sock.setblocking(False)
        never_fragment(sock, PMTUDISC_PROBE)
        attach_filter(sock, bpf.assemble([bpf.Step(bpf.RETURN, 0)]))  # nothing reads it
        _enlarge(sock, socket.SO_SNDBUF, _SO_SNDBUFFORCE)  # probes for dead hosts wait there for ARP
        if sender.encrypted:  # a checksum inside ESP would not survive NAT
            option = (socket.IPPROTO_UDP, _UDP_NO_CHECK6_TX) if ipv6 else (socket.SOL_SOCKET, _SO_NO_CHECK)
            sock.setsockopt(*option, 1)
        if sender.spi:
            option = (socket.IPPROTO_IPV6, _IPV6_XFRM_POLICY) if ipv6 else (socket.SOL_IP, _IP_XFRM_POLICY)
            sock.setsockopt(*option, _socket_policy(sender, ANY_V6 if ipv6 else ANY))
        sock.bind((sender.address, 0))
        on_error.pop_all()
        return sock


def _socket_policy(sender: Sender, any_: str) -> bytes:
    """Encode a socket's policy: as for netlink, without the template's attribute header."""
    body = put_policy(Policy(Direction.OUT, any_, any_, 0, Action.ESP, 0, sender.reqid, sender.spi)).body
    return body[:_POLICY_INFO_BYTES] + body[_POLICY_INFO_BYTES + 4 :]


def _enlarge(sock: socket.socket, option: int, forced: int) -> None:
    sock.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)
    with suppress(PermissionError):  # in a user namespace, the host's limit applies
        sock.setsockopt(socket.SOL_SOCKET, forced, _BUFFER_BYTES)
