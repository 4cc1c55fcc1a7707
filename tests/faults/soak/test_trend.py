"""The soak's verdict on recorded memory sizes, with and without a leak."""

import pytest
from tests.faults.soak.trend import allowed_slope, slope

WORKER_KIB = (101068, 101792, 102216, 102636, 102904)
"""A new worker, whose caches are filling."""


@pytest.mark.parametrize(
    ("added_mib", "leaks"),
    [
        ((0, 0, 0, 0, 0), False),
        ((0, 0, 0, 0, 20), False),
        ((0, 1, 2, 3, 4), True),
        ((20, 2, 4, 6, 8), True),
    ],
    ids=["as recorded", "a last peak", "a leak", "a leak after a first peak"],
)
def test_only_lasting_growth_is_a_leak(added_mib, leaks):
    samples = [kib + 1024 * mib for kib, mib in zip(WORKER_KIB, added_mib, strict=True)]
    assert (slope(samples) > allowed_slope(samples)) == leaks


def test_dashboard_that_leaked_8_kb_a_second_fails():
    samples = (50548, 51292, 52584, 53276, 54712)
    assert slope(samples) > allowed_slope(samples)
