"""The states of a peer's record, and what they make of its tunnels' silence."""

import pytest

from swarmnet.core.network.paths.lanes import Offer
from swarmnet.core.network.paths.path import BLOCKED_TICKS, Path
from swarmnet.core.network.paths.peer import PeerPath, Presence

RUNNING, RESTARTED, ABSENT, UNREACHABLE, CUT_OFF = Presence


def new_path():
    return Path(encrypted=False, may_fall_back=False, ipv6=False, seed=1, offer=Offer.READY, behind_nat=False)


def run(record, ticks, boot, *, is_down=False):
    """Return the states after each tick that reported a change."""
    return [record.presence for _ in range(ticks) if record.tick(boot, is_down=is_down)]


@pytest.fixture
def record():
    made = PeerPath()
    made.add("tunnel", new_path())
    assert run(made, 5, 1) == []
    made.paths["tunnel"].assume_blocked()
    return made


def test_an_absence_passes_through_each_state(record):
    assert run(record, BLOCKED_TICKS - 1, None) == [ABSENT, UNREACHABLE]
    assert run(record, 1, None) == [CUT_OFF]
    assert (record.reports_silence, record.blocked()) == (True, [])
    assert run(record, BLOCKED_TICKS - 1, 1) == [RUNNING]
    assert record.blocked() == []
    assert run(record, 1, 1) == [RUNNING]
    assert record.blocked() == ["tunnel"]


@pytest.mark.parametrize("absent_ticks", [0, 3, 100])
def test_a_new_process_gets_time_to_start(record, absent_ticks):
    run(record, absent_ticks, None)
    assert run(record, 10, 2) == [RESTARTED]
    assert run(record, 1, 2) == [RUNNING]


def test_a_peer_that_was_down_is_excused_even_if_it_had_no_tunnel_then():
    record = PeerPath()
    run(record, 1, None, is_down=True)
    run(record, BLOCKED_TICKS - 1, 1)
    assert (record.reports_silence, record.is_idle) == (False, False)
    run(record, 1, 1)
    assert (record.reports_silence, record.is_idle) == (True, True)


@pytest.mark.parametrize(("ticks", "is_blocked"), [(119, True), (120, False)])
def test_a_removed_tunnel_stays_blocked_for_a_minute(record, ticks, is_blocked):
    record.remove("tunnel")
    run(record, ticks, 1)
    assert record.is_idle is not is_blocked
    record.add("tunnel", path := new_path())
    assert path.blocked is is_blocked
