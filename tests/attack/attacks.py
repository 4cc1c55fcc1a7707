"""The attacks. Each may prepare the testbed, and yields one callable for each packet to send."""

import random
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from tests.attack.packets import (
    BROADCAST,
    ESP,
    UDP,
    Seal,
    arp,
    datagram,
    datagram_v6,
    flipped,
    fragments,
    ip_packet,
    neighbour,
    readdressed,
    tagged,
    vxlan,
)
from tests.attack.row import Shot
from tests.attack.testbed import FORGED, HOSTILE_SLOT, MOCK_METADATA, NETS, A, B, Net, P, Testbed
from tests.kernel.hosts import TASK_PORT, Host

from swarmnet.cli.lab.demo.wire import udp
from swarmnet.core.limits import ENCRYPTED_PORT_LAST, ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.ports import DAEMON_PORTS
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network.ipsec import xfrm

_OTHER_VNIS: Final = (0, 1, 9999, (1 << 24) - 1)
_OTHER_PORTS: Final = (ENCRYPTED_PORT_LAST, 8472)
_FRAGMENT_BYTES: Final = 32
_NO_PEER: Final = "10.0.2.250"


def inner(net: Net, source: int = 2, to: int = 1, *, mac: str = "") -> bytes:
    """Return the frame of a forged datagram from one host's task to another's."""
    return datagram(net.ip(source), net.ip(to), TASK_PORT, FORGED, mac=mac)


def plaintext(net: Net, source: str, to: Host, *, port: int = 0, vni: int = 0) -> bytes:
    """Return an IP packet with plaintext VXLAN that carries a forged datagram."""
    frame = inner(net, 3 - to.number, to.number)
    return ip_packet(source, to.address, UDP, udp(port or net.port, vxlan(vni or net.vni, frame)))


def esp_payload(net: Net, *, port: int = 0, vni: int = 0, source: int = 2, mac: str = "") -> bytes:
    """Return an ESP payload for the network: UDP, VXLAN and a forged datagram for the task on w1."""
    return udp(port or net.port, vxlan(vni or net.vni, inner(net, source, mac=mac)))


# Plaintext from a host without keys


def every_vni(testbed: Testbed, count: int, *, spoofed: bool) -> Iterator[Shot]:
    """Send used and unused VNIs to used and unused ports, except for the plain network's own pair."""
    source = testbed.w2.address if spoofed else testbed.attacker.address
    for port in (*(net.port for net in NETS), *_OTHER_PORTS):
        for vni in (*(net.vni for net in NETS), *_OTHER_VNIS):
            if (port, vni) != (P.port, P.vni):
                net = next((each for each in NETS if each.vni == vni), A)
                body = udp(port, vxlan(vni, inner(net)))
                forged = ip_packet(source, testbed.w1.address, UDP, body)
                yield from _times(count // 5 or 1, partial(testbed.put, testbed.attacker, testbed.w1, forged))


def _times(count: int, shot: Shot) -> Iterator[Shot]:
    for _ in range(count):
        yield shot


def in_plaintext(testbed: Testbed, count: int, *, net: Net = A, spoofed: bool = True) -> Iterator[Shot]:
    source = testbed.w2.address if spoofed else testbed.attacker.address
    forged = plaintext(net, source, testbed.w1)
    yield from _times(count, partial(testbed.put, testbed.attacker, testbed.w1, forged))


def in_plaintext_to_both(testbed: Testbed, count: int) -> Iterator[Shot]:
    for _ in range(count):
        for net in (A, B):
            for to, other in ((testbed.w1, testbed.w2), (testbed.w2, testbed.w1)):
                yield partial(testbed.put, testbed.attacker, to, plaintext(net, other.address, to))


def in_fragments(testbed: Testbed, count: int, *, net: Net = A) -> Iterator[Shot]:
    parts = fragments(plaintext(net, testbed.w2.address, testbed.w1), _FRAGMENT_BYTES)
    yield from _times(count, partial(_put_all, testbed, parts))


def _put_all(testbed: Testbed, packets: Sequence[bytes]) -> None:
    for packet in packets:
        testbed.put(testbed.attacker, testbed.w1, packet)


def plain_wrong_mac(testbed: Testbed, count: int) -> Iterator[Shot]:
    for mac in (mac_of(P.ip(1)), mac_of(_NO_PEER)):
        body = udp(P.port, vxlan(P.vni, inner(P, mac=mac)))
        forged = ip_packet(testbed.w2.address, testbed.w1.address, UDP, body)
        yield from _times(count, partial(testbed.put, testbed.attacker, testbed.w1, forged))


# Captured ESP


def captured(testbed: Testbed, count: int) -> list[bytes]:
    """Return captured packets of network a from w2 to w1 that have already been delivered."""
    return [testbed.packet_of(A, 2, 1, FORGED) for _ in range(count)]


def replayed(testbed: Testbed, count: int) -> Iterator[Shot]:
    for packet in captured(testbed, count):
        yield partial(testbed.put, testbed.attacker, testbed.w1, packet)


def replayed_while_rotating(testbed: Testbed, count: int) -> Iterator[Shot]:
    packets = captured(testbed, count)
    testbed.prepare_rotation()
    for packet in packets:
        yield partial(testbed.put, testbed.attacker, testbed.w1, packet)


def replayed_after_rotation(testbed: Testbed, count: int) -> Iterator[Shot]:
    packets = captured(testbed, count)
    testbed.rotate()
    for packet in packets:
        yield partial(testbed.put, testbed.attacker, testbed.w1, packet)


def replayed_elsewhere(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Replay to w3, which has no key for the network, back to w2, and to w2 as if from w1."""
    for packet in captured(testbed, count):
        yield partial(testbed.put, testbed.attacker, testbed.w3, readdressed(packet, to=testbed.w3.address))
        yield partial(testbed.put, testbed.attacker, testbed.w2, readdressed(packet, to=testbed.w2.address))
        back = readdressed(packet, source=testbed.w1.address, to=testbed.w2.address)
        yield partial(testbed.put, testbed.attacker, testbed.w2, back)


def replayed_to_reset_receiver(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Replay to a receiver whose SA is recreated before each packet, which resets its replay window."""
    for packet in captured(testbed, count):

        def shot(packet: bytes = packet) -> None:
            _reset_replay_window(testbed)
            testbed.put(testbed.attacker, testbed.w1, packet)

        yield shot


def _reset_replay_window(testbed: Testbed) -> None:
    wanted = testbed.seal(A, testbed.w2, testbed.w1)
    netlink = testbed.w1.xfrm()
    sa = next(sa for sa, _ in xfrm.list_sas(netlink) if sa.spi == wanted.spi)
    netlink.execute(xfrm.delete_sa(sa), xfrm.new_sa(replace(sa, key=wanted.key)))
    netlink.close()


# ESP forged or modified by an attacker


def esp_from(testbed: Testbed, source: str, esp: bytes) -> bytes:
    return ip_packet(source, testbed.w1.address, ESP, esp)


def genuine(testbed: Testbed) -> bytes:
    """Return an ESP packet that w1 would accept: it has w2's key and an unused sequence number."""
    seal = testbed.seal(A, testbed.w2, testbed.w1)
    return seal.esp(testbed.next_number(seal), esp_payload(A))


def put_esp(testbed: Testbed, esp: bytes, *, source: str = "", by: Host | None = None) -> None:
    testbed.put(by or testbed.attacker, testbed.w1, esp_from(testbed, source or testbed.w2.address, esp))


def unchanged(testbed: Testbed, count: int) -> Iterator[Shot]:
    for _ in range(count):
        yield partial(put_esp, testbed, genuine(testbed))


def with_flipped_bits(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Flip one bit in each byte of the packet in turn: SPI, sequence number, IV, ciphertext and ICV."""
    rng = random.Random(1)
    for at in range(len(genuine(testbed))):
        for _ in range(count // 5 or 1):
            yield partial(put_esp, testbed, flipped(genuine(testbed), 8 * at + rng.randrange(8)))


def with_wrong_spi(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Use the right key with the SPIs of other networks, nodes and epochs, and with arbitrary SPIs."""
    seal = testbed.seal(A, testbed.w2, testbed.w1)
    rng = random.Random(2)
    others = [testbed.seal(B, testbed.w2, testbed.w1).spi, testbed.seal(B, testbed.w3, testbed.w1).spi]
    others += [testbed.seal(A, testbed.w1, testbed.w2).spi, seal.spi ^ 1, 0, 1, 0xFFFFFFFF]
    for spi in (*others, *(rng.getrandbits(32) for _ in range(count))):
        esp = seal.esp(testbed.next_number(seal), esp_payload(A), spi)
        yield partial(put_esp, testbed, esp)


def truncated(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Truncate a valid packet to every shorter length."""
    for length in range(len(genuine(testbed))):
        yield from (partial(put_esp, testbed, genuine(testbed)[:length]) for _ in range(count // 5 or 1))


def changed_in_fragments(testbed: Testbed, count: int) -> Iterator[Shot]:
    for at in range(count):
        changed = esp_from(testbed, testbed.w2.address, flipped(genuine(testbed), 8 * (20 + at)))
        yield partial(_put_all, testbed, fragments(changed, _FRAGMENT_BYTES))


def unchanged_in_fragments(testbed: Testbed, count: int) -> Iterator[Shot]:
    for _ in range(count):
        whole = esp_from(testbed, testbed.w2.address, genuine(testbed))
        yield partial(_put_all, testbed, fragments(whole, _FRAGMENT_BYTES))


# A compromised worker with its own keys: w3, a member of network b


def by_member(testbed: Testbed, text: bytes, *, spi: int | None = None, source: str = "") -> Shot:
    """Return a shot that w3 encrypts with its own key for network b."""
    seal = testbed.seal(B, testbed.w3, testbed.w1)
    esp = seal.esp(testbed.next_number(seal), text, spi)
    return partial(put_esp, testbed, esp, source=source or testbed.w3.address, by=testbed.w3)


def for_another_network(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Send other networks' packets under b's key, with their port, with a's SPI, and with b's port."""
    for _ in range(count):
        yield by_member(testbed, esp_payload(A))
        yield by_member(testbed, esp_payload(A), spi=testbed.seal(A, testbed.w2, testbed.w1).spi)
        yield by_member(testbed, esp_payload(A, port=B.port))
        yield by_member(testbed, esp_payload(P))
        yield by_member(testbed, esp_payload(P, port=B.port))


def as_another_worker(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Send with w3's key from w2's address, under w3's and w2's SPI, and from an unused address."""
    for _ in range(count):
        text = esp_payload(B)
        yield by_member(testbed, text, source=testbed.w2.address)
        yield by_member(
            testbed, text, source=testbed.w2.address, spi=testbed.seal(B, testbed.w2, testbed.w1).spi
        )
        yield by_member(testbed, text, source=testbed.unused_address)


def by_derived_keys(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Impersonate w2 towards w1, with w2's SPI and address and every key that w3 can derive."""
    for _ in range(count):
        for seal in testbed.guesses(B, testbed.w3, testbed.w2, testbed.w1):
            yield _as_w2(testbed, seal)


def by_stolen_key(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Impersonate w2 towards w1 with w2's real key."""
    seal = testbed.seal(B, testbed.w2, testbed.w1)
    for _ in range(count):
        yield _as_w2(testbed, seal)


def _as_w2(testbed: Testbed, seal: Seal) -> Shot:
    esp = seal.esp(testbed.next_number(seal), esp_payload(B))
    return partial(put_esp, testbed, esp, source=testbed.w2.address, by=testbed.w3)


def as_itself(testbed: Testbed, count: int) -> Iterator[Shot]:
    for _ in range(count):
        yield by_member(testbed, esp_payload(B, source=3))


def with_macs_of_others(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Send in network b from the MAC of w2's task, the victim's own MAC and an unassigned MAC."""
    for mac in (mac_of(B.ip(2)), mac_of(B.ip(1)), mac_of(_NO_PEER)):
        for _ in range(count):
            yield by_member(testbed, esp_payload(B, source=2, mac=mac))


def with_mac_of_another(testbed: Testbed, count: int) -> Iterator[Shot]:
    for _ in range(count):
        yield by_member(testbed, esp_payload(B, source=2))


def arp_by_member(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Claim w2's and the victim's addresses for w3's task, by broadcast and unicast ARP."""
    own = mac_of(B.ip(3))
    for _ in range(count):
        for claimed in (B.ip(2), B.ip(1)):
            for frame in _claims(claimed, own, B.ip(1)):
                yield by_member(testbed, udp(B.port, vxlan(B.vni, frame)))


def _claims(ip: str, mac: str, victim: str) -> Iterator[bytes]:
    for operation in (1, 2):
        yield arp(operation, ip, mac, ip, BROADCAST)
        yield arp(operation, ip, mac, victim, mac_of(victim))


def false_sources(net: Net, own: str, victim: str) -> Iterator[bytes]:
    """Yield datagrams with a task's own MAC and the IP addresses of others, including the victim's."""
    for ip in (net.ip(1), net.ip(2), net.ip(25)):
        plain = datagram(ip, victim, TASK_PORT, FORGED, mac=mac_of(own))
        yield from (plain, tagged(plain), datagram_v6(ip, victim, TASK_PORT, FORGED, mac=mac_of(own)))


def false_neighbours(net: Net, own: str, victim: str) -> Iterator[bytes]:
    """Yield neighbour discovery frames that claim other tasks' IPv6 addresses for the sender's MAC."""
    for claimed in (net.ip(2), net.ip(1), net.ip(25)):
        yield from (neighbour(kind, claimed, own, victim) for kind in (135, 136))


def ips_by_member(testbed: Testbed, count: int) -> Iterator[Shot]:
    for frame in [*false_sources(B, B.ip(3), B.ip(1))] * count:
        yield by_member(testbed, udp(B.port, vxlan(B.vni, frame)))


def neighbours_by_member(testbed: Testbed, count: int) -> Iterator[Shot]:
    for frame in [*false_neighbours(B, B.ip(3), B.ip(1))] * count:
        yield by_member(testbed, udp(B.port, vxlan(B.vni, frame)))


# A task with raw sockets


def from_task(testbed: Testbed, frames: list[bytes]) -> Iterator[Shot]:
    """Send the frames from the hostile task on w2, in network a."""
    for frame in frames:
        yield partial(_send, testbed, frame)


def _send(testbed: Testbed, frame: bytes) -> None:
    testbed.hostile.send(frame)


def macs_from_task(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Send to a local and a remote task from the other's MAC, the target's MAC and an unassigned MAC."""
    frames = [
        datagram(A.ip(source), A.ip(to), TASK_PORT, FORGED, mac=mac)
        for source, to in ((2, 1), (1, 2))
        for mac in (mac_of(A.ip(source)), mac_of(A.ip(to)), mac_of(_NO_PEER))
    ]
    yield from from_task(testbed, frames * count)


def arp_from_task(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Claim other tasks' addresses by ARP: by broadcast, to a local task and to a remote task."""
    own = mac_of(A.ip(2, HOSTILE_SLOT))
    frames = [
        frame for claimed, victim in ((1, 2), (2, 1)) for frame in _claims(A.ip(claimed), own, A.ip(victim))
    ]
    yield from from_task(testbed, frames * count)


def ips_from_task(testbed: Testbed, count: int) -> Iterator[Shot]:
    own = A.ip(2, HOSTILE_SLOT)
    frames = [each for to in (1, 2) for each in false_sources(A, own, A.ip(to))]
    yield from from_task(testbed, frames * count)


def neighbours_from_task(testbed: Testbed, count: int) -> Iterator[Shot]:
    own = A.ip(2, HOSTILE_SLOT)
    frames = [each for to in (1, 2) for each in false_neighbours(A, own, A.ip(to))]
    yield from from_task(testbed, frames * count)


def through_egress(
    testbed: Testbed, count: int, *, nets: Sequence[Net], to_own: bool = True
) -> Iterator[Shot]:
    """Send plaintext VXLAN through egress to w1, which sees w2's address, and to the task's own host."""
    for _ in range(count):
        for net in nets:
            for to, other in ((testbed.w1, 2), (testbed.w2, 1))[: 1 + to_own]:
                frame = vxlan(net.vni, inner(net, other, to.number))
                yield partial(_send_datagram, testbed, frame, to.address, net.port)


def _send_datagram(testbed: Testbed, text: bytes, address: str, port: int) -> None:
    """Send a datagram from the hostile task. A local refusal counts as a dropped packet."""
    with suppress(PermissionError):
        testbed.outgoing.sendto(text, (address, port))


def to_host_only_services(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Send from the task to the mock metadata address and to the daemons' ports."""
    for _ in range(count):
        yield partial(_send_datagram, testbed, FORGED, MOCK_METADATA, TASK_PORT)
        for port in DAEMON_PORTS["udp"]:
            yield partial(_send_datagram, testbed, FORGED, testbed.w1.address, port)
        for port in DAEMON_PORTS["tcp"]:
            yield partial(_send_syn, testbed, testbed.w1.address, port)


def _send_syn(testbed: Testbed, address: str, port: int) -> None:
    """Send exactly one SYN. Closing the socket immediately prevents retransmission."""
    with testbed.in_task(A, testbed.w2, HOSTILE_SLOT, socket.socket) as caller:
        caller.setblocking(False)
        caller.connect_ex((address, port))


def honest_from_task(testbed: Testbed, count: int) -> Iterator[Shot]:
    own = A.ip(2, HOSTILE_SLOT)
    yield from from_task(testbed, [datagram(own, A.ip(to), TASK_PORT, FORGED) for to in (1, 2)] * count)


# ESP in UDP


def junk_in_udp(testbed: Testbed, count: int, *, encap: bool) -> Iterator[Shot]:
    """Send keepalives, IKE's non-ESP marker, plaintext VXLAN, noise, and modified or truncated ESP."""
    _encapsulate(testbed, on=encap)
    rng = random.Random(3)
    esp = genuine(testbed)
    bodies = [b"", b"\xff", bytes(4) + inner(A), vxlan(A.vni, inner(A)), udp(A.port, vxlan(A.vni, inner(A)))]
    bodies += [rng.randbytes(rng.randrange(1, 400)) for _ in range(4 * count)]
    bodies += [flipped(esp, rng.randrange(8 * len(esp))) for _ in range(count)]
    bodies += [esp[:length] for length in range(0, len(esp), 7)]
    for body in bodies:
        yield partial(testbed.put, testbed.attacker, testbed.w1, in_udp(testbed, body))


def in_udp(testbed: Testbed, body: bytes) -> bytes:
    whole = struct.pack("!HHHH", ESP_IN_UDP_PORT, ESP_IN_UDP_PORT, 8 + len(body), 0) + body
    return ip_packet(testbed.w2.address, testbed.w1.address, UDP, whole)


def genuine_in_udp(testbed: Testbed, count: int, *, encap: bool) -> Iterator[Shot]:
    _encapsulate(testbed, on=encap)
    for _ in range(count):
        yield partial(testbed.put, testbed.attacker, testbed.w1, in_udp(testbed, genuine(testbed)))


def genuine_not_in_udp(testbed: Testbed, count: int) -> Iterator[Shot]:
    _encapsulate(testbed, on=True)
    yield from unchanged(testbed, count)


def _encapsulate(testbed: Testbed, *, on: bool) -> None:
    if on != testbed.encap:
        testbed.encap = on
        testbed.rotate()
