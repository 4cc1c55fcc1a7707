"""A lab of bridged hosts in one process. Each host is a network namespace with a thread and a real Datapath.

A socket stays in the namespace in which it was created, so a test can act as any task or attacker without
starting a process.
"""

import asyncio
import os
import socket
import struct
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Any, TypeVar

from tests.support.timeouts import TIMEOUT_S
from tests.unit.datapath_cases import remote

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    LocalEndpoint,
    Peer,
)
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Role, epochs
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.datapath.datapath import Capability, Datapath
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_XFRM, Netlink, family_of
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.report import Report

T = TypeVar("T")
THREAD_TIMEOUT_S = 120.0
NETWORK = "net1aaaaaaaaaaaaaaaaaaaaa"
PORT = 20001
PLAIN_PORT = 4789
VNI = 4097
TASK_PORT = 7000
_RECEIVE_BUFFER = 33
"""SO_RCVBUFFORCE of asm-generic/socket.h."""


def epoch(number: int, role: Role, scope: str = NETWORK) -> Epoch:
    return Epoch(EpochSecret(scope, number, SecretBytes(bytes([number]) * 32)), role)


CURRENT = (epoch(1, Role.CURRENT),)
PREPARED = (epoch(1, Role.CURRENT), epoch(2, Role.NEXT))
SWITCHED = (epoch(1, Role.PREVIOUS), epoch(2, Role.CURRENT))
RETIRED = (epoch(2, Role.CURRENT),)


class Lab:
    """An underlay of the given IP version: a bridge in its own namespace, with hosts attached."""

    def __init__(self, directory: Path, ip_version: int = 4, *, offload: bool = False) -> None:
        self.offload = offload
        """The workers' --esp-offload, from their next start."""
        self.directory = directory
        self.ip_version = ip_version
        self.namespaces = Namespaces(directory / "hosts")
        self.namespaces.create("underlay")
        self.hosts: list[Host] = []
        self.netlink = self.namespaces.netlink("underlay")
        self.netlink.execute(rt.new_bridge("br0", 1500))
        self.bridge = rt.list_links(self.netlink)["br0"].index

    def host(self, name: str) -> Host:
        """Add a host with a started Datapath. Host n has node index n and 10.133.0.n or fd00:133::n."""
        return self.bare(name).start()

    def bare(self, name: str) -> Host:
        """Add a host whose Datapath is not started."""
        number = len(self.hosts) + 1
        self.namespaces.create(name)
        own = self.namespaces.netlink(name)
        descriptor = self.namespaces.open(name)
        address = f"10.133.0.{number}" if self.ip_version == 4 else f"fd00:133::{number}"
        try:
            self.netlink.execute(
                rt.new_veth(
                    name, "eth0", bridge=self.bridge, mtu=1500, mac=mac_of(address), namespace=descriptor
                )
            )
        finally:
            os.close(descriptor)
        links = rt.list_links(own)
        eth0 = links["eth0"].index
        if self.ip_version == 6:
            self.namespaces.enable_ipv6(name, ["lo", "eth0"])
        bits = {4: 24, 6: 64}[self.ip_version]
        own.execute(rt.set_up(links["lo"].index), rt.new_address(eth0, f"{address}/{bits}"), rt.set_up(eth0))
        host = Host(self, name, number, address)
        self.hosts.append(host)
        return host

    @contextmanager
    def capture(self, host: Host) -> Iterator[list[bytes]]:
        """Capture the frames that enter or leave the host. The list is filled when the block ends."""
        frames: list[bytes] = []
        with self.namespaces.entered("underlay"):
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        with tap:
            tap.setsockopt(socket.SOL_SOCKET, _RECEIVE_BUFFER, 1 << 24)
            tap.bind((host.name, 0))
            yield frames
            tap.setblocking(False)
            while True:
                try:
                    frames.append(tap.recv(1 << 16))
                except BlockingIOError:
                    return

    def replay(self, frame: bytes, host: Host) -> None:
        """Send a raw frame to the host from the bridge."""
        with self.namespaces.entered("underlay"):
            wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        with wire:
            wire.bind((host.name, 0))
            wire.send(frame)

    def close(self) -> None:
        """Close the hosts and remove all namespaces, including any that the test left behind."""
        try:
            for host in self.hosts:
                host.close()
        finally:
            left = (Namespaces(self.directory / host.name / "run" / "netns") for host in self.hosts)
            for namespaces in (*left, self.namespaces):
                for name in namespaces.names():
                    namespaces.remove(name)


class Host:
    """A lab host whose Datapath runs on a thread in the host's network namespace."""

    def __init__(self, lab: Lab, name: str, number: int, address: str) -> None:
        self.lab, self.name, self.number, self.address = lab, name, number, address
        self._loop = asyncio.new_event_loop()
        self._entered = threading.Event()
        self._thread = threading.Thread(target=self._run_loop, daemon=True)
        self._thread.start()
        assert self._entered.wait(THREAD_TIMEOUT_S)
        self.datapath = self.new_datapath()
        self.capability: Capability | None = None

    def _run_loop(self) -> None:
        with self.lab.namespaces.entered(self.name):
            self._entered.set()
            self._loop.run_forever()

    def new_datapath(self) -> Datapath:
        root = self.lab.directory / self.name
        with self.lab.namespaces.entered(self.name):
            return Datapath(root / "run", root / "state", offload=self.lab.offload, egress_subnets=())

    def start(self) -> Host:
        self.capability = self.run(self.datapath.start())
        return self

    def apply(self, wanted: Desired) -> Report:
        report = self.run(self.datapath.apply(wanted))
        self.run(self.datapath.settled())
        return report

    def restart(self) -> None:
        """Simulate a worker restart after SIGKILL: kernel state remains and in-memory state is lost."""
        self.run(self.datapath.close())
        self.datapath = self.new_datapath()
        self.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(THREAD_TIMEOUT_S)

    def here(self, work: Callable[[], T]) -> T:
        """Call `work` on the host's thread, and therefore in its network namespace."""

        async def call() -> T:
            return work()

        return self.run(call())

    def xfrm(self) -> Netlink:
        return self.here(lambda: Netlink(NETLINK_XFRM))

    def udp(self) -> socket.socket:
        """Return an unbound IPv4 UDP socket in the host's namespace."""
        return self.here(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))

    def underlay_socket(self, port: int) -> socket.socket:
        """Return a UDP socket bound to the host's underlay address."""
        sock = self.here(lambda: socket.socket(family_of(self.address), socket.SOCK_DGRAM))
        sock.bind((self.address, port))
        sock.settimeout(TIMEOUT_S)
        return sock

    def task_socket(
        self, task_id: str, *, kind: int = socket.SOCK_DGRAM, family: int = socket.AF_INET
    ) -> socket.socket:
        """Return a socket bound to TASK_PORT in the task's namespace."""
        path = self.datapath.sandbox_namespace(task_id)

        def make() -> socket.socket:
            with Namespaces(path.parent).entered(path.name):
                return socket.socket(family, kind)

        sock = self.here(make)
        sock.setsockopt(socket.SOL_SOCKET, _RECEIVE_BUFFER, 1 << 24)  # queue packets until they are read
        sock.bind(("0.0.0.0" if family == socket.AF_INET else "::", TASK_PORT))
        sock.settimeout(TIMEOUT_S)
        return sock

    def close(self) -> None:
        """Stop the host. Its kernel objects vanish with its namespaces, so no commands need to run."""
        self.datapath._writer._encapsulation.close()  # its process would keep the namespace alive
        self.run(self.datapath.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(THREAD_TIMEOUT_S)
        self._loop.close()


def task_ip(host: Host, slot: int = 1) -> str:
    return f"10.0.1.{10 * host.number + slot}"


def task_id(host: Host, slot: int = 1) -> str:
    return f"task{host.number}{slot}".ljust(25, "x")


def desired(
    host: Host,
    *peers: Host,
    live: tuple[Epoch, ...] = CURRENT,
    encrypted: bool = True,
    slots: int = 1,
) -> Desired:
    """Return the desired state for one network with `slots` tasks on the host and on each peer."""
    ends = tuple(remote(task_ip(peer, slot), peer.name) for peer in peers for slot in range(1, slots + 1))
    network = DesiredNetwork(
        id=NETWORK,
        index=1,
        vni=VNI,
        port=PORT if encrypted else PLAIN_PORT,
        encrypted=encrypted,
        subnets=("10.0.1.0/24",),
        peers=tuple(Peer(peer.name, peer.number, peer.address) for peer in peers),
        epochs=epochs(NETWORK, live),
        endpoints=ends,
    )
    tasks = tuple(
        DesiredSandbox(
            task_id(host, slot),
            (LocalEndpoint(NETWORK, (f"{task_ip(host, slot)}/24",), mac_of(task_ip(host, slot))),),
        )
        for slot in range(1, slots + 1)
    )
    return Desired(host.name, host.number, host.address, (network,), tasks)


def udp_ports(frames: list[bytes]) -> set[int]:
    """Return the destination ports of the IPv4 UDP packets among the frames."""
    return {
        struct.unpack_from("!H", frame, 36)[0]
        for frame in frames
        if frame[12:14] == b"\x08\x00" and frame[23] == 17
    }


def esp_count(frames: list[bytes]) -> int:
    """Count the frames with ESP directly after an IPv4 or IPv6 header."""
    return sum(
        (frame[12:14] == b"\x08\x00" and frame[23] == 50) or (frame[12:14] == b"\x86\xdd" and frame[20] == 50)
        for frame in frames
    )


def _checksum(data: bytes) -> int:
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total >> 16) + (total & 0xFFFF)
    return ~(total + (total >> 16)) & 0xFFFF


def vxlan_datagram(source: str, destination: str, text: bytes = b"forged", *, mac: str = "") -> bytes:
    """Return the VXLAN payload that carries a UDP datagram between two tasks."""
    udp = struct.pack("!HHHH", 9, TASK_PORT, 8 + len(text), 0) + text
    ip = struct.pack(
        "!BBHHHBBH4s4s",
        0x45,
        0,
        20 + len(udp),
        1,
        0,
        64,
        17,
        0,
        IPv4Address(source).packed,
        IPv4Address(destination).packed,
    )
    ip = ip[:10] + struct.pack("!H", _checksum(ip)) + ip[12:]
    ethernet = entries.raw_mac(mac_of(destination)) + entries.raw_mac(mac or mac_of(source)) + b"\x08\x00"
    return struct.pack("!II", 0x08000000, VNI << 8) + ethernet + ip + udp


def spoofed(source: Host, to: Host, port: int, payload: bytes) -> bytes:
    """Return a frame for `Lab.replay`: a UDP datagram without checksum, spoofed from `source`."""
    body = udp(port, payload)
    macs = entries.raw_mac(mac_of(to.address)) + entries.raw_mac(mac_of(source.address))
    if ip_address(to.address).version == 4:
        return macs + b"\x08\x00" + ipv4(source.address, to.address, 17, body)
    ends = ip_address(source.address).packed + ip_address(to.address).packed
    return macs + b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, len(body), 17, 64) + ends + body


def exchange(one: socket.socket, other: socket.socket, ip: str) -> bytes:
    """Send a datagram from one task to the other, have it answered, and return the reply."""
    one.sendto(b"hello", (ip, TASK_PORT))
    data, sender = other.recvfrom(100)
    other.sendto(data + b" back", sender)
    return one.recv(100)


def silent(receiver: socket.socket, seconds: float = 0.5) -> bool:
    """Report whether nothing arrives on the socket within `seconds`."""
    receiver.settimeout(seconds)
    try:
        receiver.recv(100)
    except TimeoutError:
        return True
    finally:
        receiver.settimeout(TIMEOUT_S)
    return False
