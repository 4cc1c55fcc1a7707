"""The growth of memory and disk usage over a soak's cycles."""

from collections.abc import Sequence
from itertools import combinations
from statistics import median
from typing import Final

_SHARE: Final = 0.05
_LEAST_KIB: Final = 2048


def slope(samples: Sequence[int]) -> float:
    """Return the growth per cycle: the median slope of all pairs (Theil-Sen), which ignores an outlier."""
    return median((b - a) / (j - i) for (i, a), (j, b) in combinations(enumerate(samples), 2))


def allowed_slope(samples_kib: Sequence[int]) -> float:
    """Return the room for caches that still fill. It does not grow with time, so a longer run finds more."""
    return max(_SHARE * samples_kib[0], _LEAST_KIB) / (len(samples_kib) - 1)
