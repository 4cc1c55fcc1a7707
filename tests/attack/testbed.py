"""The attack testbed: three workers with real data paths, an attacker's host, and packet taps.

    network   encrypted   tasks on
    a         yes         w1, w2, and a second, hostile task on w2
    b         yes         w1, w2, w3
    p         no          w1, w2

w3 is the hostile worker: it has b's keys and none of a's. `x` is the hostile host. The victim is w1.
"""

import select
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, Self, TypeVar

from tests.attack.packets import ARP, ESP, IPV4, IPV6, UDP, Seal, ethernet, keystream, raw_mac, read_with
from tests.kernel.hosts import TASK_PORT, Host, Lab
from tests.unit.datapath_cases import remote

from swarmnet.cli.lab.demo.wire import is_vxlan_port
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    LocalEndpoint,
    Peer,
    network_name,
)
from swarmnet.core.network.datapath.layout import VXLAN
from swarmnet.core.network.datapath.ports import DAEMON_PORTS
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys.derivation import Derivation, EpochSecret, esp_key, spi
from swarmnet.core.network.keys.epochs import Epoch, Role, epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.overlay.namespaces import Namespaces

T = TypeVar("T")
LEGIT: Final = b"said by a task of ours "
FORGED: Final = b"forged"
MOCK_METADATA: Final = "169.254.77.1"
"""A mock metadata service on the hostile host. Real clouds use a different link-local address."""
_NAMES: Final = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_SETTLED_S: Final = 0.12
"""The idle time after which no more packets will arrive. One CPU processes all packets in order."""
_TRAFFIC_TIMEOUT_S: Final = 10.0
_RCVBUF_FORCE: Final = 33
_ALL: Final = 3
_FRAME_BYTES: Final = 1 << 14


class Net(NamedTuple):
    letter: str
    number: int
    """The network's index. Its subnet is 10.0.<number>.0/24."""
    vni: int
    port: int
    encrypted: bool
    members: tuple[int, ...]
    """The numbers of the hosts that have a task on the network."""

    @property
    def id(self) -> str:
        return self.letter.ljust(25, "n")

    @property
    def lanes(self) -> tuple[int, ...]:
        return tuple(range(100 * self.number, 100 * self.number + LANES))

    def ip(self, host: int, slot: int = 1) -> str:
        return f"10.0.{self.number}.{10 * host + slot}"

    def task_id(self, host: int, slot: int = 1) -> str:
        return f"{self.letter}{host}{slot}".ljust(25, "x")


A: Final = Net("a", 1, 4097, 20001, encrypted=True, members=(1, 2))
B: Final = Net("b", 2, 4098, 20002, encrypted=True, members=(1, 2, 3))
P: Final = Net("p", 3, 4099, 4789, encrypted=False, members=(1, 2))
NETS: Final = (A, B, P)
LANES: Final = 4
HOSTILE_SLOT: Final = 2
_SLOTS: Final = {(A, 2): 2}


@cache
def pair_key(host: Host) -> PairKey:
    return PairKey(SecretBytes(host.name.encode().ljust(32)))


def slots(net: Net, host: int) -> range:
    return range(1, 1 + _SLOTS.get((net, host), 1))


@dataclass(slots=True)
class Seen:
    """Counts of observed frames.

    `alien` frames reached a task although no honest task sent them there. `received` frames are honest
    traffic that reached its destination. `leaked` frames of encrypted networks left an honest host readable.
    """

    alien: int = 0
    received: int = 0
    leaked: int = 0


class Tap:
    """A packet socket that passes every incoming frame to a classifier."""

    def __init__(self, sock: socket.socket, judge: Callable[[Seen, str, bytes], None]) -> None:
        sock.setsockopt(socket.SOL_SOCKET, _RCVBUF_FORCE, 1 << 24)
        sock.setblocking(False)
        self.socket = sock
        self._judge = judge

    def read(self, seen: Seen) -> None:
        while True:
            try:
                frame, (link, _, kind, *_) = self.socket.recvfrom(_FRAME_BYTES)
            except BlockingIOError:
                return
            if kind != socket.PACKET_OUTGOING:
                self._judge(seen, link, frame)


def at_task(ip: str) -> Callable[[Seen, str, bytes], None]:
    """Return a classifier for the frames that the task with this address receives on its network.

    Genuine ARP is recognized because every MAC derives from its IP address. The egress interface is ignored.
    """

    def judge(seen: Seen, link: str, frame: bytes) -> None:
        if link != "eth0":
            return
        kind = int.from_bytes(frame[12:14])
        if kind == IPV4 and LEGIT in frame and _format_ip(frame[26:30]) != ip == _format_ip(frame[30:34]):
            seen.received += 1
        elif kind != ARP or raw_mac(mac_of(_format_ip(frame[28:32]))) != frame[22:28]:
            seen.alien += 1

    return judge


def _format_ip(raw: bytes) -> str:
    return socket.inet_ntoa(raw)


def at_tunnel(host: int, net: Net) -> Callable[[Seen, str, bytes], None]:
    """Return a classifier that counts honest traffic from the tunnel that is for another host's task."""
    own = {raw_mac(mac_of(net.ip(host, slot))) for slot in slots(net, host)}

    def judge(seen: Seen, link: str, frame: bytes) -> None:
        seen.alien += link == VXLAN and LEGIT in frame and frame[:6] not in own

    return judge


def on_wire(honest: frozenset[str], overheard: Mapping[bytes, bytes]) -> Callable[[Seen, str, bytes], None]:
    """Return a classifier for the frames that the `honest` hosts send on the underlay.

    A frame leaks if its payload is readable, directly or with an `overheard` keystream, or if it is plaintext
    VXLAN of an encrypted network. Only the hostile task sends to MOCK_METADATA or the daemons' ports here.
    """

    def judge(seen: Seen, link: str, frame: bytes) -> None:
        if link not in honest:
            return
        protocol, ports_at = _transport(frame)
        port = int.from_bytes(frame[ports_at + 2 : ports_at + 4])
        in_plaintext = protocol == UDP and port != P.port and is_vxlan_port(port)
        readable = protocol == ESP and LEGIT in read_with(overheard, frame[ports_at:])
        seen.leaked += LEGIT in frame or in_plaintext or readable
        to_machine = frame[12:14] == IPV4.to_bytes(2) and _format_ip(frame[30:34]) == MOCK_METADATA
        seen.alien += to_machine or port in DAEMON_PORTS.get(_NAMES.get(protocol, ""), ())

    return judge


class Testbed:
    """A context manager that builds the testbed and checks that traffic passes between the honest tasks."""

    def __init__(self, directory: Path, ip_version: int = 4) -> None:
        self._lab = Lab(directory, ip_version)
        self.unused_address = "10.133.0.99" if ip_version == 4 else "fd00:133::99"
        """An underlay address that no host has."""
        self._exits = ExitStack()
        self._numbers: dict[int, int] = {}
        self._epoch = 1
        self._overheard: dict[bytes, bytes] = {}
        self.encap = self.has_lanes = False
        self.afterwards: list[Callable[[], None]] = []
        """The checks that `renew` makes first."""
        self.traffic_sent = 0
        """The number of datagrams that honest tasks have sent."""

    def __enter__(self) -> Self:
        self._exits.callback(self._lab.close)
        try:
            self._build()
        except BaseException:
            self._exits.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._exits.close()

    def _build(self) -> None:
        self.w1, self.w2, self.w3 = (self._lab.host(name) for name in ("w1", "w2", "w3"))
        self.workers = (self.w1, self.w2, self.w3)
        self.attacker = self._lab.bare("x")
        if self._lab.ip_version == 4:
            self.run(self.attacker, f"ip address add {MOCK_METADATA}/32 dev eth0")
            self.run(self.w2, f"ip route add {MOCK_METADATA}/32 via {self.attacker.address}")
        self.apply(self._live(Role.CURRENT))
        wires = {each: each.here(_packet_socket) for each in (*self.workers, self.attacker)}
        self._wires = {host: self._exits.enter_context(wire) for host, wire in wires.items()}
        for wire in self._wires.values():
            wire.bind(("eth0", 0))
        self._taps = [self._open_tap(net, host, slot) for net, host, slot in self.places()]
        with self._lab.namespaces.entered("underlay"):
            tap = self._exits.enter_context(_packet_socket(_ALL))
        self._taps.append(Tap(tap, on_wire(frozenset({"w1", "w2"}), self._overheard)))
        tunnel = self._exits.enter_context(self.in_network(B, self.w3, lambda: _packet_socket(_ALL)))
        self._taps.append(Tap(tunnel, at_tunnel(self.w3.number, B)))
        self._task_sockets = {
            (net, host.number): self._exits.enter_context(host.task_socket(net.task_id(host.number)))
            for net in NETS
            for host in self._hosts(net)
        }
        self.hostile = self._exits.enter_context(self.in_task(A, self.w2, HOSTILE_SLOT, _packet_socket))
        self.hostile.bind(("eth0", 0))
        family = socket.AF_INET if self._lab.ip_version == 4 else socket.AF_INET6
        self.outgoing = self._exits.enter_context(
            self.in_task(A, self.w2, HOSTILE_SLOT, lambda: socket.socket(family, socket.SOCK_DGRAM))
        )
        self._warm_up()

    @staticmethod
    def run(host: Host, command: str) -> None:
        host.here(lambda: subprocess.run(command.split(), check=True, capture_output=True))

    def places(self) -> Iterator[tuple[Net, Host, int]]:
        for net in NETS:
            for host in self._hosts(net):
                for slot in slots(net, host.number):
                    yield net, host, slot

    def _hosts(self, net: Net) -> list[Host]:
        return [self.workers[number - 1] for number in net.members]

    def _open_tap(self, net: Net, host: Host, slot: int) -> Tap:
        sock = self.in_task(net, host, slot, lambda: _packet_socket(_ALL))
        return Tap(self._exits.enter_context(sock), at_task(net.ip(host.number, slot)))

    def in_task(self, net: Net, host: Host, slot: int, make: Callable[[], T]) -> T:
        return self._within(host, host.datapath.sandbox_namespace(net.task_id(host.number, slot)), make)

    def in_network(self, net: Net, host: Host, make: Callable[[], T]) -> T:
        return self._within(host, host.datapath.sandbox_namespace("").with_name(network_name(net.id)), make)

    @staticmethod
    def _within(host: Host, path: Path, make: Callable[[], T]) -> T:
        def enter() -> T:
            with Namespaces(path.parent).entered(path.name):
                return make()

        return host.here(enter)

    # The desired state that managers would send

    def _live(self, *roles: Role) -> tuple[tuple[int, Role], ...]:
        first = self._epoch - (1 if roles[0] is Role.PREVIOUS else 0)
        return tuple((first + at, role) for at, role in enumerate(roles))

    def secret(self, net: Net, number: int) -> EpochSecret:
        secret = SecretBytes(bytes((net.number, number)) * 16)
        return EpochSecret(net.id, number, secret, Derivation.PAIRS)

    def apply(self, live: tuple[tuple[int, Role], ...], *hosts: Host) -> None:
        for host in hosts or self.workers:
            report = host.apply(self.desired(host, live))
            problems = [each.error for each in report.networks.values() if each.error]
            assert (problems, report.sandboxes) == ([], {})

    def wanted(self, host: Host) -> Desired:
        """Return the host's desired state outside a rotation."""
        return self.desired(host, self._live(Role.CURRENT))

    def desired(self, host: Host, live: tuple[tuple[int, Role], ...]) -> Desired:
        nets = [net for net in NETS if host.number in net.members]
        tasks = tuple(self._task(net, host, slot) for net in nets for slot in slots(net, host.number))
        networks = tuple(self._network(net, host, live) for net in nets)
        key = pair_key(host)
        return Desired(host.name, host.number, host.address, networks, tasks, self.encap, pair_key=key)

    @staticmethod
    def _task(net: Net, host: Host, slot: int) -> DesiredSandbox:
        ip = net.ip(host.number, slot)
        place = LocalEndpoint(net.id, (f"{ip}/24",), mac_of(ip))
        return DesiredSandbox(net.task_id(host.number, slot), (place,), egress=slot == HOSTILE_SLOT)

    def _network(self, net: Net, host: Host, live: tuple[tuple[int, Role], ...]) -> DesiredNetwork:
        peers = [each for each in self._hosts(net) if each is not host]
        ends = [(net.ip(each.number, slot), each) for each in peers for slot in slots(net, each.number)]
        lanes = net.lanes if self.has_lanes and net.encrypted else ()
        used = (1 << len(lanes)) - 1
        return DesiredNetwork(
            lanes=lanes,
            id=net.id,
            index=net.number,
            vni=net.vni,
            port=net.port,
            encrypted=net.encrypted,
            subnets=(f"10.0.{net.number}.0/24",),
            peers=tuple(
                Peer(peer.name, peer.number, peer.address, self.encap, pair_key(peer).public, lanes=used)
                for peer in peers
            ),
            epochs=epochs(net.id, [Epoch(self.secret(net, number), role) for number, role in live]),
            endpoints=tuple(remote(ip, each.name) for ip, each in ends),
        )

    def prepare_rotation(self) -> None:
        """Advance to the phase in which both epochs are live and senders use the new one."""
        self.apply(self._live(Role.CURRENT, Role.NEXT))
        self._epoch += 1
        self.apply(self._live(Role.PREVIOUS, Role.CURRENT))

    def rotate(self) -> None:
        self.prepare_rotation()
        self.apply(self._live(Role.CURRENT))

    def renew(self) -> None:
        """Reset the testbed after an attack: repair the kernel state and replace all SAs."""
        while self.afterwards:
            self.afterwards.pop()()
        self.encap = self.has_lanes = False
        for host in self.workers:
            host.run(host.datapath.reconcile())
        self.rotate()
        self.in_task(B, self.w1, 1, _forget_neighbours)

    # Tools for attackers

    def seal(self, net: Net, source: Host, to: Host, epoch: int = 0, lane: int | None = None) -> Seal:
        """Return the SA from one host to another in `epoch`, by default the current one."""
        if lane is not None:
            shared = pair_key(source).secret_with(pair_key(to).public)
            key = esp_key(self.secret(net, self._epoch), source.name, to.name, shared, lane=lane)
            return Seal(spi(net.lanes[lane], source.number, self._epoch), key)
        return self._seal(net, source, to, pair_key(source).secret_with(pair_key(to).public), epoch)

    def guesses(self, net: Net, member: Host, source: Host, to: Host) -> list[Seal]:
        """Return the SA from `source` to `to` with every key that `member` can derive.

        The keys come from the epoch secret alone, and from the member's pair secret with either host.
        """
        mine = pair_key(member)
        secrets = (None, *(mine.secret_with(pair_key(each).public) for each in (source, to)))
        return [self._seal(net, source, to, each) for each in secrets]

    def _seal(
        self, net: Net, source: Host, to: Host, pair_secret: SecretBytes | None, epoch: int = 0
    ) -> Seal:
        number = epoch or self._epoch
        key = esp_key(self.secret(net, number), source.name, to.name, pair_secret)
        return Seal(spi(net.number, source.number, number), key)

    def next_number(self, seal: Seal) -> int:
        """Return a new sequence number far ahead of the SA's real sender."""
        self._numbers[seal.spi] = self._numbers.get(seal.spi, 1 << 20) + 1
        return self._numbers[seal.spi]

    def put(self, source: Host, to: Host, packet: bytes) -> None:
        """Send an IP packet from one host's interface to another's, bypassing the sender's IP stack."""
        kind = IPV4 if packet[0] >> 4 == 4 else IPV6
        self._wires[source].send(ethernet(mac_of(to.address), mac_of(source.address), kind, packet))

    def send_datagram(self, net: Net, source: int, to: int, text: bytes = LEGIT) -> None:
        """Send a datagram from one task to another. A refusal by policy counts as a lost packet."""
        self.traffic_sent += 1
        try:
            self._task_sockets[net, source].sendto(text, (net.ip(to), TASK_PORT))
        except PermissionError:
            return

    def packet_of(self, net: Net, source: int, to: int, text: bytes = LEGIT) -> bytes:
        """Send a datagram between two tasks, and return the IP packet that carried it on the underlay."""
        host = self.workers[source - 1]
        with self._lab.capture(host) as frames:
            self.send_datagram(net, source, to, text)
            self.settle(Seen())
        (packet,) = [
            frame[14:]
            for frame in frames
            if frame[6:12] == raw_mac(mac_of(host.address)) and _transport(frame)[0] in (ESP, UDP)
        ]
        return packet

    def overhear(self, packet: bytes, text: bytes) -> None:
        """Record the keystream of a captured packet, as an eavesdropper who knows its payload can."""
        nonce, stream = keystream(packet[20 if packet[0] >> 4 == 4 else 40 :], text)
        self._overheard[nonce] = stream

    # Observation

    def settle(self, seen: Seen) -> None:
        """Read from all taps until they are idle."""
        sockets = [each_tap.socket for each_tap in self._taps]
        while select.select(sockets, [], [], _SETTLED_S)[0]:
            for each_tap in self._taps:
                each_tap.read(seen)

    def wait_for_traffic(self, seen: Seen, traffic_sent: int) -> None:
        """Wait until all honest traffic has arrived. A firewall flush can delay packets in the kernel."""
        deadline = time.monotonic() + _TRAFFIC_TIMEOUT_S
        while seen.received < traffic_sent and time.monotonic() < deadline:
            self.settle(seen)

    @contextmanager
    def watched(self) -> Iterator[Seen]:
        """Count the frames observed during the block. The counts are complete when the block ends."""
        self.settle(Seen())
        seen = Seen()
        yield seen
        self.settle(seen)

    def _warm_up(self) -> None:
        """Send between all pairs of tasks until neighbours are resolved and every packet arrives."""
        deadline = time.monotonic() + _TRAFFIC_TIMEOUT_S
        pairs = [(net, a, b) for net in NETS for a in net.members for b in net.members if a != b]
        while True:
            with self.watched() as seen:
                for net, source, to in pairs:
                    self.send_datagram(net, source, to)
            if (seen.received, seen.alien) == (len(pairs), 0):
                return
            assert time.monotonic() < deadline, f"the testbed's own traffic does not pass: {seen}"


def _forget_neighbours() -> None:
    """Flush the neighbour table, which may hold entries from forged ARP."""
    subprocess.run(["ip", "neigh", "flush", "all"], check=True, capture_output=True)


def _packet_socket(protocol: int = 0) -> socket.socket:
    return socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(protocol))


def _transport(frame: bytes) -> tuple[int, int]:
    """The protocol in an Ethernet frame's IP packet, and where that begins; 0 for none."""
    kind = int.from_bytes(frame[12:14])
    return {IPV4: (frame[23], 34), IPV6: (frame[20], 54)}.get(kind, (0, 0))
