"""The traffic of busy hosts. It has its own process, so that it does not delay the probes that are judged.

Each pickle on its standard input replaces the streams, and gets the count of replies since the last.
"""

import pickle
import random
import select
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from tests.explore.driver.prober import Probe, Prober
from tests.explore.model.names import Lookup
from tests.explore.model.routes import Route

_TICK_S: Final = 0.1
_REPLY_S: Final = 2.0
Stream = tuple[str, float, Sequence[Route | Lookup]]
"""A kind of request, its number in each second, and its targets."""


def _send_until_input(prober: Prober, streams: Sequence[Stream]) -> Counter[str]:
    kinds = {target: kind for kind, _, targets in streams for target in targets}
    answered, tick_ends = Counter[str](), 0.0
    while not select.select([sys.stdin], [], [], max(tick_ends - time.monotonic(), 0))[0]:
        tick_ends = time.monotonic() + _TICK_S
        for _, per_second, targets in streams:
            for target in random.choices(targets, k=int(per_second * _TICK_S + random.random())):
                prober.launch(Probe(target, _REPLY_S))
        finished = prober.collect(_TICK_S)
        answered.update(kinds[e.target] for e in finished if e.reply is not None and e.target in kinds)
    return answered


def main() -> None:
    prober, streams = Prober(), []
    with suppress(EOFError):
        while True:
            answered = _send_until_input(prober, streams)
            streams = pickle.load(sys.stdin.buffer)
            pickle.dump(answered, sys.stdout.buffer)
            sys.stdout.flush()


if __name__ == "__main__":
    main()
