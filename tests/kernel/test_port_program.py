"""The port filter, run by the kernel, gives the same verdicts as the model that the unit tests use."""

import ctypes
import os
import struct
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.core.network.datapath.test_frames import ethernet, passes

from swarmnet.core.network.datapath import ebpf, frames
from swarmnet.host.system import bpf

_TEST_RUN = 10
_ATTRIBUTES = struct.Struct("=IIIIQQII")
BLOCKED = ("10.9.0.0/16", "10.8.4.0/23", "fd00:5:6::/48")


@pytest.fixture(scope="module", params=[(), BLOCKED], ids=["plain", "blocked"])
def program(request: pytest.FixtureRequest) -> Iterator[tuple[tuple[str, ...], int]]:
    descriptor = bpf.load(ebpf.program(request.param))
    yield request.param, descriptor
    os.close(descriptor)


def verdict(descriptor: int, frame: bytes) -> int:
    """Run the program on the frame and return its verdict. The kernel requires a complete IP header."""
    given_ = ctypes.create_string_buffer(frame, len(frame))
    attributes = _ATTRIBUTES.pack(descriptor, 0, len(frame), 0, ctypes.addressof(given_), 0, 1, 0)
    _, result = bpf.call(_TEST_RUN, attributes)
    return int(_ATTRIBUTES.unpack(result)[1])


_MIN_BODY_BYTES = {0x0800: 20, 0x86DD: 40, 0x0806: 0, 0x8100: 0}

PIECES = st.lists(
    st.one_of(
        st.binary(max_size=9),
        st.sampled_from(
            [
                b"\x02\x42\x0a\x00\x01\x03",
                b"\x0a\x00\x01\x03",
                b"\x0a\x09\x01\x04",
                b"\x0a\x08\x05\x04",
                b"\xfd\x00\x00\x05\x00\x06",
                b"\x3a\xff",
                b"\x88\x00",
                b"\x01\x01",
                b"\x00\x18",
                b"\x00\x20",
                bytes(4),
                bytes(12),
            ]
        ),
    ),
    max_size=20,
).map(b"".join)


@given(PIECES, st.sampled_from((0x0800, 0x0806, 0x86DD, 0x8100)), st.integers(0, 0xFFFFFFFF))
def test_kernel_agrees_with_the_model_on_any_frame(
    program: tuple[tuple[str, ...], int], body: bytes, kind: int, source: int
) -> None:
    blocked, descriptor = program
    body = body.ljust(_MIN_BODY_BYTES[kind], b"\0")
    for frame in (ethernet(kind, body), ethernet(kind, body, "02:42:" + source.to_bytes(4).hex(":"))):
        expected = frames.PASS if passes(frame, blocked) else frames.DROP
        assert verdict(descriptor, frame) == expected


@given(
    st.binary(min_size=4, max_size=4),
    st.binary(max_size=90),
    st.sampled_from(((0x0800, 12), (0x0806, 14), (0x86DD, 20))),
)
def test_kernel_agrees_with_the_model_on_frames_with_valid_addresses(
    program: tuple[tuple[str, ...], int], address: bytes, rest: bytes, kind: tuple[int, int]
) -> None:
    """These frames pass the first check and exercise the later ones."""
    blocked, descriptor = program
    type_, at = kind
    body = (rest[:at].ljust(at, b"\0") + address + rest[at:]).ljust(_MIN_BODY_BYTES[type_], b"\0")
    frame = ethernet(type_, body, "02:42:" + address.hex(":"))
    assert verdict(descriptor, frame) == (frames.PASS if passes(frame, blocked) else frames.DROP)


@pytest.mark.parametrize("size", [20, 200], ids=["slow", "fast"])
def test_each_task_gets_its_own_program_from_one_template(size: int) -> None:
    addresses = (bytes([172, 18, 0, 2]), bytes([172, 18, 0, 3]), bytes(4))
    macs = ["02:42:" + address.hex(":") for address in addresses]
    sent = {
        mac: ethernet(0x0800, (bytes(12) + address).ljust(size, b"\0"), mac)
        for address, mac in zip(addresses, macs, strict=True)
    }
    for owner in macs[:2]:
        descriptor = bpf.load(ebpf.program(BLOCKED, owner))
        passed = [mac for mac, frame in sent.items() if verdict(descriptor, frame) == frames.PASS]
        os.close(descriptor)
        assert passed == [owner]
