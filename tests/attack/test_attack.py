"""All attacks, with a few packets of each kind. `make attack` sends more."""

from pathlib import Path

import pytest
from tests.attack import egress_rules
from tests.attack.row import Expected, Result, Row
from tests.attack.rows import GROUPS, ROWS
from tests.attack.run import attack
from tests.attack.testbed import Seen

COUNT = 2


@pytest.mark.kernel
@pytest.mark.timeout(300)
def test_attacks_are_blocked_and_controls_are_detected(tmp_path: Path) -> None:
    results = attack(tmp_path, ROWS[4], COUNT)
    assert [each.figure() for each in results if each.ok is False] == []
    opened = [each for each in results if each.row.expected is Expected.OPEN]
    assert all(each.seen.alien == each.sent for each in opened), "plain networks accept forged VXLAN"


@pytest.mark.kernel
@pytest.mark.timeout(300)
def test_attacks_are_blocked_on_an_ipv6_underlay(tmp_path: Path) -> None:
    """Runs one attack and one control from each group. `make attack` runs all of them."""
    rows = [row for group in GROUPS for row in shortest(group) if row in ROWS[6]]
    assert len(rows) > len(GROUPS)
    assert [each.figure() for each in attack(tmp_path, rows, 1, 6) if each.ok is False] == []


@pytest.mark.root
def test_a_task_cannot_evade_its_egress_rules(tmp_path: Path) -> None:
    assert [each.figure() for each in egress_rules.attack(tmp_path, COUNT) if not each.ok] == []


def shortest(group: tuple[Row, ...]) -> tuple[Row, Row]:
    """Return an attack and a control of the group, preferring rows that need no slow testbed reset."""
    attacks, controls = (
        [row for row in group if (row.expected is Expected.NOTHING) is harmless] for harmless in (True, False)
    )
    return min(attacks, key=lambda row: bool(row.renew)), min(controls, key=lambda row: bool(row.renew))


@pytest.mark.parametrize("group", GROUPS)
def test_each_group_has_attacks_and_a_control(group: tuple[Row, ...]) -> None:
    expected = {row.expected for row in group}
    assert Expected.NOTHING in expected
    assert expected & {Expected.ALL_IN, Expected.ALL_OUT, Expected.OPEN}


@pytest.mark.parametrize(
    ("expected", "seen", "ok"),
    [
        (Expected.NOTHING, Seen(received=3), True),
        (Expected.NOTHING, Seen(received=2), False),
        (Expected.NOTHING, Seen(received=3, alien=1), False),
        (Expected.NOTHING, Seen(received=3, leaked=1), False),
        (Expected.ALL_IN, Seen(alien=1), False),
        (Expected.ALL_IN, Seen(alien=2), True),
        (Expected.ALL_OUT, Seen(alien=2, leaked=1), False),
        (Expected.ALL_OUT, Seen(leaked=2), True),
        (Expected.OPEN, Seen(alien=2), None),
    ],
)
def test_row_is_judged_against_its_expectation(expected: Expected, seen: Seen, ok: bool | None) -> None:
    row = Row("any", lambda *_: (), expected)
    assert Result(row, sent=2, traffic_sent=3, seen=seen).ok is ok
    assert Result(row, sent=0, traffic_sent=3, seen=seen).ok is (None if ok is None else False)
