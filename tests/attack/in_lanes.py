"""Attacks on lanes, and on a peer whose router rewrites its UDP port."""

import random
import struct
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Final

from tests.attack.attacks import captured, esp_from, esp_payload, genuine, in_plaintext, inner
from tests.attack.packets import UDP, Seal, flipped, ip_packet, vxlan
from tests.attack.row import Shot
from tests.attack.testbed import LANES, A, B, Testbed

from swarmnet.core.limits import ESP_IN_UDP_PORT, FIRST_LANE_PORT
from swarmnet.worker.network.ipsec.mappings import Mappings

_ROUTERS_PORT: Final = 61000


def _with_lanes(testbed: Testbed) -> list[Seal]:
    """Give the encrypted networks lanes, and return the SAs of network a's from w2 to w1."""
    testbed.has_lanes = True
    testbed.rotate()
    return [testbed.seal(A, testbed.w2, testbed.w1, lane=each) for each in range(LANES)]


def _from_port(testbed: Testbed, port: int, body: bytes, source: str = "") -> Shot:
    whole = struct.pack("!HHHH", port, ESP_IN_UDP_PORT, 8 + len(body), 0) + body
    packet = ip_packet(source or testbed.w2.address, testbed.w1.address, UDP, whole)
    return partial(testbed.put, testbed.attacker, testbed.w1, packet)


def _esp_of(packet: bytes) -> bytes:
    return packet[28 if packet[0] >> 4 == 4 else 48 :]


def replayed(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Replay by each lane's port, with the packet's SPI and with that lane's, and outside UDP."""
    seals = _with_lanes(testbed)
    for esp in map(_esp_of, captured(testbed, count)):
        for lane, seal in enumerate(seals):
            yield _from_port(testbed, FIRST_LANE_PORT + lane, esp)
            yield _from_port(testbed, FIRST_LANE_PORT + lane, seal.spi.to_bytes(4) + esp[4:])
        yield partial(testbed.put, testbed.attacker, testbed.w1, esp_from(testbed, testbed.w2.address, esp))


def by_other_keys(testbed: Testbed, count: int) -> Iterator[Shot]:
    """Use a lane's SPI with another lane's key and the ordinary one, and its key for another network."""
    seals = _with_lanes(testbed)
    target, others = seals[0], (*seals[1:], testbed.seal(A, testbed.w2, testbed.w1))
    # An authentic packet moves its SA's replay window, so this one uses a lane without task traffic.
    own = testbed.seal(B, testbed.w3, testbed.w1, lane=0)
    for _ in range(count):
        for other in others:
            esp = other.esp(testbed.next_number(target), esp_payload(A), target.spi)
            yield _from_port(testbed, FIRST_LANE_PORT, esp)
        esp = own.esp(testbed.next_number(own), esp_payload(A))
        yield _from_port(testbed, FIRST_LANE_PORT, esp, testbed.w3.address)


def plaintext(testbed: Testbed, count: int) -> Iterator[Shot]:
    _with_lanes(testbed)
    yield from in_plaintext(testbed, count)
    yield from (_from_port(testbed, FIRST_LANE_PORT, vxlan(A.vni, inner(A))) for _ in range(count))


def by_its_key(testbed: Testbed, count: int) -> Iterator[Shot]:
    for lane, seal in enumerate(_with_lanes(testbed) * count):
        esp = seal.esp(testbed.next_number(seal), esp_payload(A))
        yield _from_port(testbed, FIRST_LANE_PORT + lane % LANES, esp)


def from_a_new_port(testbed: Testbed, count: int, *, is_genuine: bool) -> Iterator[Shot]:
    """Send from another port, and fail unless exactly the genuine packets make w1 learn that port."""
    testbed.encap = True
    testbed.rotate()
    rng, esp = random.Random(5), genuine(testbed)
    replays = [_esp_of(each) for each in captured(testbed, count)]
    forged = [flipped(esp, rng.randrange(32, 8 * len(esp))) for _ in range(count)]
    mappings = testbed.w1.here(Mappings)
    for body in [genuine(testbed) for _ in range(count)] if is_genuine else replays + forged:
        yield _from_port(testbed, _ROUTERS_PORT, body)

    def check() -> None:
        with closing(mappings):
            assert mappings.take() == ({testbed.w2.address: _ROUTERS_PORT} if is_genuine else {})

    testbed.afterwards.append(check)
