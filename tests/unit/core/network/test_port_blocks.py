"""The aligned blocks in which the kernel looks up a rule's port range."""

from hypothesis import example, given, settings
from hypothesis import strategies as st

from swarmnet.core.network.rules.network_elements import BLOCK_BITS, port_blocks

_NEAR_A_BOUNDARY = st.builds(
    lambda port, bits, offset: ((port >> bits << bits) + offset) % 65536,
    st.integers(0, 65535),
    st.sampled_from(BLOCK_BITS),
    st.integers(-2, 2),
)


@settings(max_examples=300)
@given(_NEAR_A_BOUNDARY, _NEAR_A_BOUNDARY)
@example(8000, 8014)
@example(0, 65535)
@example(1, 65534)
def test_blocks_are_aligned_few_and_cover_exactly_the_range(one: int, other: int) -> None:
    first, last = sorted((one, other))
    blocks = list(port_blocks(first, last))
    assert all(bits in BLOCK_BITS and port % (1 << bits) == 0 for port, bits in blocks)
    starts, ends = [port for port, _ in blocks], [port + (1 << bits) for port, bits in blocks]
    assert [*starts, last + 1] == [first, *ends]
    assert len(blocks) <= 2 * 15 * 4  # at each end, 15 blocks of each size below the largest
