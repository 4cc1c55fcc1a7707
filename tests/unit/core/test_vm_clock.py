"""Parsing of the vmclock page, as defined in linux/vmclock-abi.h."""

import pytest

from swarmnet.core.vm_clock import VmClock, read_page

PAGE = bytes.fromhex(
    "56434c4b 70000000 0100 ff 00"  # VCLK, 0x70 bytes, version 1, no counter, UTC
    "04000000 0700000000000000 0003000000000000"  # seq_count, disruption_marker, flags: bits 8 and 9
    "0000 00 00 0000 00 00"  # padding, status, smearing, TAI offset, leap second, shift
    + 8 * "0000000000000000"  # counter and time
    + "0500000000000000 ffff"  # vm_generation_counter, and what a later version may add
)


def _with(at: int, byte: int) -> bytes:
    return PAGE[:at] + bytes([byte]) + PAGE[at + 1 :]


def test_generation_is_read_at_the_abi_offset() -> None:
    assert read_page(PAGE) == VmClock(generation=5, notifies=True)
    assert read_page(_with(25, 1)) == VmClock(generation=5, notifies=False)


@pytest.mark.parametrize("page", [b"", PAGE[:111], _with(0, 0), _with(4, 0x68), _with(25, 2)], ids=repr)
def test_page_without_a_generation_returns_none(page: bytes) -> None:
    assert read_page(page) is None
