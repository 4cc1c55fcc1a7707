import pytest

from swarmnet.core.network.gossip.awareness import Awareness
from swarmnet.core.network.gossip.suspicion import Suspicion
from swarmnet.core.network.gossip.timing import Timing

TIMING = Timing()


def deadlines(members: int, accusers: str) -> list[float]:
    suspicion = Suspicion(members, TIMING, now=100.0)
    deadlines = []
    for accuser in accusers:
        suspicion.confirm(accuser)
        deadlines.append(round(suspicion.deadline - 100.0, 3))
    return deadlines


def test_confirmations_shorten_the_timeout_logarithmically() -> None:
    assert deadlines(10, "abcd") == [2.4, 1.5, 0.974, 0.6]


def test_repeated_and_surplus_confirmations_are_ignored() -> None:
    assert deadlines(10, "aaab") == [2.4, 2.4, 2.4, 1.5]
    suspicion = Suspicion(10, TIMING, now=0.0)
    assert [suspicion.confirm(each) for each in "abcdef"] == [True, True, True, True, False, False]


@pytest.mark.parametrize(("members", "first"), [(2, 0.6), (3, 2.4), (1000, 3.6)])
def test_timeout_depends_on_the_member_count(members: int, first: float) -> None:
    """With two members there are no confirmations, and with many a rumor takes longer to spread."""
    assert deadlines(members, "a") == [first]


def test_ack_timeout_follows_the_round_trip_time() -> None:
    awareness = Awareness(max_score=2)
    for _ in range(50):
        awareness.record_rtt(0.3)
    assert awareness.timeout(0.2) == pytest.approx(0.9, rel=0.01)
    awareness.add(1)
    assert awareness.timeout(0.2) == pytest.approx(1.8, rel=0.01)


def test_health_score_scales_timeouts_within_bounds() -> None:
    awareness = Awareness(max_score=2)
    assert awareness.scale(0.5) == 0.5
    for _ in range(5):
        awareness.add(1)
    assert awareness.scale(0.5) == 1.5
    for _ in range(9):
        awareness.add(-1)
    assert awareness.scale(0.5) == 0.5
