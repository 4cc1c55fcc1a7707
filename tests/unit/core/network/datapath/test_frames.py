"""The port filter, run in a small interpreter of classic BPF."""

import struct
from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.core.network.datapath import frames
from swarmnet.core.network.endpoints import mac_of

OWN, OTHER = "10.0.1.3", "10.0.1.4"
OWN6, OTHER6 = "fd00::a00:103", "fd00::a00:104"
BROADCAST = "ff:ff:ff:ff:ff:ff"


def passes(frame: bytes, blocked: tuple[str, ...] = (), **options) -> bool:
    """Report whether the filter passes a frame. As in the kernel, a load past the end returns 0, which
    passes.
    """
    steps = list(frames.INSTRUCTION.iter_unpack(frames.program(blocked, **options)))
    at = a = x = 0
    while True:
        operation, yes, no, k = steps[at]
        at += 1
        sizes = {frames.BYTE: 1, frames.HALF: 2, frames.WORD: 4}
        tests = {
            frames.EQUAL: a == k,
            frames.EQUAL_X: a == x,
            frames.ABOVE: a > k,
            frames.AT_LEAST: a >= k,
        }
        if operation in sizes:
            if k + sizes[operation] > len(frame):
                return True
            a = int.from_bytes(frame[k : k + sizes[operation]])
        elif operation in tests:
            at += yes if tests[operation] else no
        elif operation == frames.TO_X:
            x = a
        elif operation == frames.AND:
            a &= k
        elif operation == frames.GO_TO:
            at += k
        else:
            assert operation == frames.RETURN
            assert k in (frames.PASS, frames.DROP)
            return bool(k == frames.PASS)


def raw(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def ethernet(kind: int, body: bytes, source: str = mac_of(OWN)) -> bytes:
    return raw(BROADCAST) + raw(source) + kind.to_bytes(2) + body


def ipv4(source: str, to: str = OTHER) -> bytes:
    ends = ip_address(source).packed + ip_address(to).packed
    return ethernet(0x0800, b"\x45" + bytes(11) + ends + b"text")


def ipv6(source: str, body: bytes = b"", *, to: str = OTHER6, kind: int = 17, hops: int = 64) -> bytes:
    head = struct.pack("!IHBB", 6 << 28, len(body), kind, hops)
    return ethernet(0x86DD, head + ip_address(source).packed + ip_address(to).packed + body)


def discovery(kind: int, target: str, option: bytes = b"") -> bytes:
    return struct.pack("!BBHI", kind, 0, 0, 0) + ip_address(target).packed + option


def mac_option(kind: int, mac: str) -> bytes:
    return bytes((kind, 1)) + raw(mac)


def arp(ip: str, mac: str) -> bytes:
    head = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 2)
    return ethernet(0x0806, head + raw(mac) + ip_address(ip).packed + bytes(10))


@pytest.mark.parametrize(
    "frame",
    [
        ipv4(OWN),
        ipv6(OWN6, b"text"),
        ipv6(OWN6, b"text", hops=255),
        ipv6(OWN6, b"text", kind=6, hops=255),
        ipv6(OWN6, b"\x80" + bytes(30), kind=58, hops=255),
        ipv6(OWN6, b"fragment", kind=44),
        ipv6(OWN6, discovery(135, OTHER6, mac_option(1, mac_of(OWN))), kind=58, hops=255),
        ipv6(OWN6, discovery(136, OWN6, mac_option(2, mac_of(OWN))), kind=58, hops=255),
        ipv6(OWN6, discovery(136, OWN6), kind=58, hops=255),
        arp(OWN, mac_of(OWN)),
    ],
)
def test_genuine_frames_pass(frame: bytes) -> None:
    assert passes(frame)


@pytest.mark.parametrize(
    "frame",
    [
        ipv4(OTHER),
        ipv4("0.0.0.0"),
        ipv6(OTHER6),
        ipv6("::"),
        arp(OTHER, mac_of(OWN)),
        arp(OWN, mac_of(OTHER)),
        arp(OTHER, mac_of(OTHER)),
        ipv6(OWN6, discovery(136, OTHER6, mac_option(2, mac_of(OWN))), kind=58, hops=255),
        ipv6(OWN6, discovery(136, OWN6, mac_option(2, mac_of(OTHER))), kind=58, hops=255),
        ipv6(OWN6, discovery(135, OTHER6, mac_option(1, mac_of(OTHER))), kind=58, hops=255),
        ipv6(OWN6, discovery(135, OTHER6, bytes(8) + mac_option(1, mac_of(OTHER))), kind=58, hops=255),
        *(
            ipv6(source, discovery(135, OTHER6, mac_option(1, mac_of(OWN))), kind=58, hops=255)
            for source in ("fd01::a00:103", "fd00::1:0:a00:103", "fd00::1:a00:103")
        ),
        *(ipv6(OWN6, discovery(kind, OWN6), kind=58, hops=255) for kind in (133, 134, 137)),
        *(ipv6(OWN6, discovery(136, OTHER6), kind=kind, hops=255) for kind in (0, 43, 44, 60)),
        ethernet(0x8100, b"\0\0\x08\x00" + ipv4(OTHER)[14:]),
        ethernet(0x88A8, bytes(60)),
        ethernet(0x0800, ipv4(OWN)[14:], source="52:54:" + mac_of(OWN)[6:]),
    ],
)
def test_forged_frames_are_dropped(frame: bytes) -> None:
    assert not passes(frame)


@given(st.binary(min_size=14, max_size=120), st.sampled_from((0x0800, 0x0806, 0x86DD)))
def test_source_address_must_match_mac(noise: bytes, kind: int) -> None:
    frame = ethernet(kind, noise)
    at = {0x0800: 26, 0x0806: 28, 0x86DD: 34}[kind]
    if passes(frame) and len(frame) >= at + 4:
        assert frame[at : at + 4] == ip_address(OWN).packed


@given(st.ip_addresses(), st.sampled_from((8, 13, 24, 29)), st.sampled_from((32, 48, 64, 77, 96)))
def test_packets_to_blocked_subnets_are_dropped(to: object, bits4: int, bits6: int) -> None:
    blocked = tuple(
        str(ip_network(f"{address}/{bits}", strict=False))
        for address, bits in (("10.9.8.7", bits4), ("fd00:5:6::1", bits6))
    )
    address = ip_address(str(to))
    inside = any(address in ip_network(each) for each in blocked)
    frame = ipv4(OWN, str(to)) if address.version == 4 else ipv6(OWN6, to=str(to))
    assert passes(frame, blocked) is not inside
    assert not passes(ipv4(OWN, "10.9.8.6"), blocked)
    assert not passes(ipv6(OWN6, to="fd00:5:6::9"), blocked)


REPLY = arp(OWN, mac_of(OWN))
ADVERTISEMENT = ipv6(OWN6, discovery(136, OWN6, mac_option(2, mac_of(OWN))), kind=58, hops=255)


@pytest.mark.parametrize(
    ("frame", "checked"),
    [
        (REPLY, [*range(6, 14), *range(22, 32)]),  # source MAC and type; sender
        (ADVERTISEMENT, [18, 19, 20, *range(22, 38), *range(62, 86)]),  # length and type; source; target on
    ],
    ids=["arp", "advertisement"],
)
def test_one_wrong_byte_drops_a_frame_that_is_otherwise_genuine(frame: bytes, checked: list[int]) -> None:
    assert [at for at in checked if passes(frame[:at] + bytes([frame[at] ^ 0x80]) + frame[at + 1 :])] == []


@pytest.mark.parametrize("owner", [OWN, OTHER, "26.0.1.3"])
def test_egress_port_passes_only_its_owners_frames(owner: str) -> None:
    assert passes(ipv4(OWN), owner=mac_of(owner)) == (owner == OWN)


def test_filter_drops_discovery_across_networks() -> None:
    frame = ipv6("fd01::a00:103", discovery(135, OTHER6), kind=58, hops=255)
    assert not passes(frame)
    assert frames.assemble(frames.lines(())) == frames.program()


def test_jump_and_verdicts_have_the_kernels_encoding() -> None:
    code = frames.assemble([frames.Step(frames.GO_TO, yes="drop"), *frames.VERDICTS])
    assert list(struct.iter_unpack("=HBBi", code)) == [(5, 0, 0, 1), (6, 0, 0, -1), (6, 0, 0, 2)]
