"""The fuzzing budget: the same inputs in every run, and more of them if FUZZ_SECONDS is set."""

import os
import time
from collections.abc import Iterator
from itertools import count
from random import Random
from typing import Final

_SECONDS: Final = float(os.environ.get("FUZZ_SECONDS", "0"))
_SEED: Final = int(os.environ.get("FUZZ_SEED", "1"))


def rounds(at_least: int = 2000) -> Iterator[Random]:
    """Yield the random generator once per round, for `at_least` rounds and FUZZ_SECONDS of CPU."""
    end, random = time.process_time() + _SECONDS, Random(_SEED)
    for number in count():
        if number >= at_least and time.process_time() >= end:
            return
        yield random
