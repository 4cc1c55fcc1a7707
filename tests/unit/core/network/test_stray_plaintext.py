"""When plaintext that arrives for an encrypted network is reported."""

import pytest

from swarmnet.core.limits import MAX_CONDITIONS_OF_A_KIND
from swarmnet.core.network.faults.stray_plaintext import Sender, Sightings

SENDER = Sender("id", "net", "192.0.2.2")


@pytest.mark.parametrize(
    ("arrivals", "reported"),
    [
        ([0], []),
        ([0, 5], []),
        ([0, 400, 800], []),
        (range(0, 105, 5), range(10, 130, 5)),
        ([0, 60, 120], range(120, 150, 5)),
    ],
)
def test_only_repeated_plaintext_is_reported_and_only_while_it_lasts(arrivals, reported):
    sightings, found = Sightings(), []
    for now in range(0, 1000, 5):
        sightings.record([SENDER] * 9 * (now in arrivals), {"id"}, now)
        found += [now] * len(sightings.current(now))
    assert found == list(reported)


def test_many_senders_on_one_network_do_not_hide_another():
    sightings = Sightings()
    sightings.record([*(Sender("a", "a", f"192.0.2.{n}") for n in range(200)), SENDER], {"a", "id"}, 1)
    found = sightings.current(1, since=0)
    assert (SENDER in found, len(found)) == (True, MAX_CONDITIONS_OF_A_KIND + 1)
