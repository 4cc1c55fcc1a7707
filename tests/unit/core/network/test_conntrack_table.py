"""The size of the conntrack table, and the readings that make it count as too full."""

import pytest

from swarmnet.api.v1.types_pb2 import NodeCondition
from swarmnet.core.network.faults.conditions import describe
from swarmnet.core.network.firewall.conntrack_table import HOLD_S, Fill, Size, wanted_size


@pytest.mark.parametrize(
    ("found", "gibibytes", "wanted"),
    [
        (Size(8192, 8192), 1, Size(131072, 32768)),
        (Size(65536, 65536), 4, Size(524288, 131072)),
        (Size(262144, 262144), 512, Size(1048576, 262144)),
        (Size(4_000_000, 1_000_000), 4, Size(4_000_000, 1_000_000)),
        (Size(0, 65536), 4, Size(0, 131072)),
    ],
)
def test_table_grows_with_memory_and_never_shrinks(found: Size, gibibytes: int, wanted: Size) -> None:
    assert wanted_size(found, gibibytes << 30) == wanted


def test_only_new_drops_of_a_well_filled_table_count() -> None:
    fill = Fill()
    for now, entries, drops, is_short, is_dropping in (
        (0, 800, 70, False, False),  # from before the worker started
        (1, 10, 70, False, False),
        (2, 10, 71, False, False),  # not for lack of entries
        (3, 801, 71, True, False),
        (4, 10, 75, True, True),  # it was full between the readings
        (3 + HOLD_S, 10, None, True, True),
        (4 + HOLD_S, 10, None, False, False),
    ):
        fill = fill.after(now, entries, 1000, drops, refused=False)
        assert (fill.is_short(now), fill.is_dropping(now)) == (is_short, is_dropping), now


@pytest.mark.parametrize(("kind", "state"), [("NEARLY_FULL", "warning"), ("FULL", "problem")])
def test_advice_names_the_host_and_the_largest_user(kind: str, state: str) -> None:
    advice = describe(NodeCondition(kind=f"CONDITION_KIND_CONNTRACK_{kind}", subject="service web"), "w1")
    assert advice.state == state
    assert "conntrack table of w1" in advice.message
    assert "service web" in advice.message
    assert "nf_conntrack_max" in advice.fix
