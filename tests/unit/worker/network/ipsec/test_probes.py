"""Parsing of captured packets, probe results and tunnel statistics."""

import struct
import time
from contextlib import nullcontext
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.timeouts import TIMEOUT_S
from tests.unit.datapath_cases import desired, network

from swarmnet.core.network.datapath.layout import layout
from swarmnet.core.network.keys.epochs import Role
from swarmnet.worker.network.ipsec import probes
from swarmnet.worker.network.ipsec.probes import PROBES, CapturedPacket, PeerProbes, parse, peer_probes
from swarmnet.worker.network.ipsec.tunnels import network_tunnels
from swarmnet.worker.network.ipsec.xfrm import SaUse

SPI = 0x0010_0011
NET = network(phase="prepared", peers=(2,))
DESIRED = desired(NET)
WANTED = layout(DESIRED, 1500)


def packet(source: str, destination: str, protocol: int, payload: bytes) -> bytes:
    ends = ip_address(source).packed + ip_address(destination).packed
    if ip_address(source).version == 4:
        head = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(payload), 0, 0, 64, protocol, 0)
        return head + ends + payload
    head = struct.pack("!IHBB", 6 << 28, len(payload), protocol, 64)
    return head + ends + payload


def udp(port: int, payload: bytes) -> bytes:
    return struct.pack("!HHHH", 40000, port, 8 + len(payload), 0) + payload


@pytest.mark.parametrize(("here", "there"), [("10.133.0.1", "10.133.0.2"), ("fd00::1", "fd00::2")])
@pytest.mark.parametrize(
    ("protocol", "payload", "seen"),
    [
        (50, struct.pack("!II", SPI, 1), {"spi": SPI}),
        (17, udp(4500, struct.pack("!II", SPI, 1)), {"spi": SPI}),
        (17, udp(4500, bytes(8)), {"port": 4500}),
        (17, udp(20001, b"vxlan..."), {"port": 20001}),
        (6, bytes(20), None),
        (17, b"short", None),
    ],
)
def test_parse_distinguishes_esp_and_plaintext(
    here: str, there: str, protocol: int, payload: bytes, seen: dict[str, int] | None
) -> None:
    out = parse(packet(here, there, protocol, payload), outgoing=True)
    back = parse(packet(there, here, protocol, payload), outgoing=False)
    assert out == (CapturedPacket(True, there, **seen) if seen else None)
    assert back == (CapturedPacket(False, there, **seen) if seen else None)


def test_ciphertext_in_a_later_fragment_is_not_taken_for_a_port() -> None:
    whole = packet("10.133.0.1", "10.133.0.2", 17, udp(20001, bytes(8)))
    assert parse(whole[:7] + b"\xb9" + whole[8:], outgoing=True) is None


@given(st.binary(max_size=80), st.booleans())
def test_parse_never_raises(frame: bytes, outgoing: bool) -> None:
    parse(frame, outgoing=outgoing)
    parse(b"\x45" + frame, outgoing=outgoing)
    parse(b"\x60" + frame, outgoing=outgoing)


def use(packets: int) -> SaUse:
    return SaUse(packets, packets * 100, 0, 0, 0)


def test_probe_counts_cover_all_sas_and_both_directions() -> None:
    sas = list(WANTED.sas.values())
    before = [(sa, use(5)) for sa in sas[:2]]
    after = [(sa, use(9 if sa.outbound else 6)) for sa in sas]
    spi = next(sa.spi for sa in sas if sa.outbound)
    seen = [
        CapturedPacket(True, "10.133.0.2", spi=spi),
        CapturedPacket(False, "10.133.0.2", spi=next(sa.spi for sa in sas if not sa.outbound)),
        CapturedPacket(False, "10.133.0.2", port=20001),
        CapturedPacket(True, "10.133.0.2", port=20002),
        CapturedPacket(True, "10.133.0.9", spi=spi),
        CapturedPacket(True, "10.133.0.2", spi=0x0020_0011),
    ]
    assert peer_probes(DESIRED, NET, seen, before, after) == [
        PeerProbes("node2", PROBES, 9 - 5 + 9, 6 - 5 + 6, 1, 1, 0, 1)
    ]


def test_sa_deleted_during_a_probe_does_not_reduce_counts() -> None:
    sas = list(WANTED.sas.values())
    before = [(sa, use(1000)) for sa in sas]
    after = [(sa, use(1010)) for sa in sas[2:]]
    (probe,) = peer_probes(DESIRED, NET, [], before, after)
    assert (probe.encrypted, probe.decrypted) == (10, 10)


def test_tunnels_are_listed_by_peer_and_epoch_with_missing_sas() -> None:
    sas = [sa for sa in WANTED.sas.values() if sa.outbound or sa.epoch == 1]
    (tunnels,) = network_tunnels(DESIRED, WANTED, [(sa, use(sa.epoch)) for sa in sas])
    assert (tunnels.network_id, tunnels.sending, tunnels.guarded) == (NET.id, 1, True)
    first, second = tunnels.tunnels
    assert (first.peer, first.epoch, first.role) == ("node2", 1, Role.CURRENT)
    assert (first.outbound, first.inbound) == (use(1), use(1))
    assert (second.epoch, second.outbound, second.inbound) == (2, use(2), None)
    assert second.spis == (0x0010_0012, 0x0010_0022)


def test_network_without_one_guard_is_unguarded() -> None:
    actual = layout(DESIRED, 1500)
    guard = next(id_ for id_, policy in actual.policies.items() if policy.guard)
    del actual.policies[guard]
    (tunnels,) = network_tunnels(DESIRED, actual, [])
    assert not tunnels.guarded


class SlowPeer:
    """A fake capture socket and clock that deliver one ESP packet every 0.4 s."""

    now, period_s, queued = 0.0, 0.4, 0

    def monotonic(self) -> float:
        return self.now

    def settimeout(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s

    def recvfrom(self, _: int) -> tuple[bytes, tuple[str, int, int]]:
        if self.timeout_s:
            self.now += self.period_s
        elif self.queued:
            self.queued -= 1
        else:
            raise BlockingIOError
        ip = bytes([0x45, *bytes(8), 50, *bytes(2), 192, 0, 2, 2, 192, 0, 2, 1])
        return ip + struct.pack("!III", 5, 1, 0), ("eth0", 0, 0)


def test_capture_waits_for_a_slow_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = SlowPeer()
    monkeypatch.setattr(probes, "time", peer)
    monkeypatch.setattr(probes, "_tap", lambda *_: nullcontext(peer))
    monkeypatch.setattr(probes, "_probes", lambda *_: [])
    seen = probes.exchange(network(peers=(2,)), "192.0.2.1", "eth0")
    assert len(seen) >= probes.PROBES
    assert peer.now < probes._LONGEST_S


def test_capture_includes_what_was_queued_during_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = SlowPeer()
    peer.period_s, peer.queued = 2 * probes._LONGEST_S, 7
    monkeypatch.setattr(probes, "time", peer)
    monkeypatch.setattr(probes, "_tap", lambda *_: nullcontext(peer))
    monkeypatch.setattr(probes, "_probes", lambda *_: [])
    assert len(probes.exchange(network(peers=(2,)), "192.0.2.1", "eth0")) == 1 + 7


@pytest.mark.root
def test_slow_host_still_sends_all_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[tuple[str, int]] = []

    def send(_: str, destination: tuple[str, int], __: bytes) -> None:
        time.sleep(0.02)
        sent.append(destination)

    monkeypatch.setattr(probes, "_send", send)
    monkeypatch.setattr(probes, "_SEND_AFTER_S", 0.0)
    monkeypatch.setattr(probes, "_LONGEST_S", TIMEOUT_S)
    monkeypatch.setattr(probes, "WATCH_S", 0.0)  # the capture time is over before the first probe
    probes.exchange(network(peers=(2, 3)), "127.0.0.1", "lo")
    assert len(sent) == 2 * probes.PROBES
