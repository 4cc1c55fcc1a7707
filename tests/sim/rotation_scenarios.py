"""Event sequences for the key rotation simulation: a fixed script, its faults, and random runs.

make sim-rotation SEEDS=2000    random runs; a failing one prints its seed
make sim-rotation SEED=7        run that seed, and print its events if it fails
"""

import argparse
import asyncio
import logging
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final
from unittest.mock import patch

import structlog
from tests.sim.rotation_world import World

from swarmnet.core.limits import RETIRE_GRACE_S, SHORT_RETIRE_GRACE_S
from swarmnet.worker.network.netlink import conntrack_settings

Event = tuple[str, ...]
"""An event's name and its arguments."""

NAMES: Final = ("w1", "w2", "w3")
_MEMORY: Final = Path("/dev/shm")
LONGEST_PASS: Final = 16
"""The most kernel changes in one reconcile pass, with three nodes of which one was away."""
LONGEST_STEP: Final = 4
"""One more than the kernel changes in a rotation step between two nodes: two SAs or a policy."""


async def apply_event(world: World, event: Event) -> None:
    """Apply one event and check the invariants."""
    what, *how = event
    match what:
        case "deliver":
            await world.deliver(how[0])
        case "deliver twice":
            await world.deliver(how[0], twice=True)
        case "report twice":
            world.receive_report(how[0], twice=True)
        case "kill in":
            await world.deliver(how[0], killed_after=int(how[1]))
        case "time":
            world.pass_time(float(how[0]))
        case "exchange":  # one fault-free round trip for each worker
            for name in how:
                world.push(name)
                await world.deliver(name)
                world.receive_report(name)
        case _:
            getattr(world, what.replace(" ", "_"))(*how)
    world.check()


def rotation(names: Sequence[str]) -> list[Event]:
    """Return one fault-free rotation in its smallest steps. A fault can be inserted between any two."""
    steps: list[Event] = [("rotate",)]
    for _ in range(3):  # prepare, switch, retire
        steps.append(("plan",))
        for step in ("push", "deliver", "receive report"):
            steps += [(step, name) for name in names]
    return [*steps, ("plan",), ("time", str(RETIRE_GRACE_S)), ("plan",), *(("push", n) for n in names),
            *(("deliver", n) for n in names)]  # fmt: skip


def interruptions(names: Sequence[str]) -> Iterator[list[Event]]:
    """Yield each single fault that can occur between two steps."""
    yield [("leader dies",)]
    yield [("plan and die",)]
    yield [("rotate",)]
    yield [("rotate",), ("rotate",), ("plan",)]
    yield [("time", "301"), ("plan",)]
    yield [("time", "301"), ("plan",), ("time", "60"), ("plan",)]  # silent workers are skipped
    yield [("time", str(SHORT_RETIRE_GRACE_S))]
    for name in names:
        yield [("breaks", name)]
        yield [("breaks", name), ("silent", name), ("plan",)]
        yield [("breaks", name), ("silent", name), ("plan",), ("plan",), ("register", name), ("plan",)]
        yield [("breaks", name), ("silent", name), ("orphan", name), ("plan",)]
        yield [("breaks", name), ("register", name)]
        yield [("restart", name)]
        yield [("restart", name), ("register", name), ("plan",)]
        yield [("lose key", name), ("register", name), ("plan",)]
        yield [("reboot", name)]
        yield [("reboot", name), ("register", name), ("plan",)]
        yield [("deliver twice", name)]
        yield [("report twice", name)]
        yield [("task ends", name), ("plan",)]
        yield [("task ends", name), ("push", name), ("deliver", name), ("task comes", name), ("plan",)]


def with_a_late_message(script: Sequence[Event]) -> Iterator[list[Event]]:
    """Yield the script with each assignment or report delayed past each later decision of the managers."""
    for at, event in enumerate(script):
        if event[0] in ("deliver", "receive report"):
            for later in range(at + 1, len(script)):
                if script[later] == ("plan",):
                    yield [*script[:at], *script[at + 1 : later + 1], event, *script[later + 1 :]]


_CONTINUE: Final[list[Event]] = [
    *[("plan",), ("exchange", "w1")] * 3,
    ("time", str(RETIRE_GRACE_S)),
    ("plan",),
    ("exchange", "w1"),
]
LAGGARDS: Final[Sequence[list[Event]]] = (
    [("rotate",), ("plan",), ("exchange", "w1", "w2"), *_CONTINUE],  # w2 is slow to switch
    [
        *[("rotate",), ("plan",), ("exchange", "w1", "w2"), ("breaks", "w2"), ("silent", "w2"), *_CONTINUE],
        *[("rotate",), *_CONTINUE, ("rotate",), ("plan",), ("exchange", "w1")],  # w2 misses that
        *[("register", "w2"), ("exchange", "w2")],
    ],
)
AFTER_A_KILL: Final[Sequence[list[Event]]] = (
    [],
    [("register", "it"), ("plan",)],
    [("silent", "it"), ("plan",), ("plan",)],
)


def named(fault: list[Event]) -> str:
    return ", ".join(" ".join(event) for event in fault) or "nothing"


@asynccontextmanager
async def world(names: Sequence[str]) -> AsyncIterator[World]:
    """Yield a stable world in which epoch 1 is current."""
    with (
        tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None) as folder,
        # The real data path would set this machine's conntrack timeouts.
        patch.object(conntrack_settings, "_SETTINGS", Path("/nonexistent/netfilter")),
    ):
        made = World(Path(folder), tuple(names))
        await made.settles()
        yield made


async def interrupted(script: Sequence[Event], at: int, fault: Sequence[Event]) -> None:
    """Run the script with the fault inserted before step `at`, and check that the rotation completes."""
    async with world(NAMES[:2]) as made:
        try:
            for event in (*script[:at], *fault, *script[at:]):
                await apply_event(made, event)
            await made.settles()
        except AssertionError as error:
            raise type(error)(f"{error}; at step {at}, before {script[at : at + 1]}: {fault}") from None


@dataclass
class RandomRun:
    """A random run for one seed. `events` lists the events applied so far."""

    seed: int
    events: list[Event] = field(default_factory=list)

    async def run(self, length: int = 80) -> None:
        random = Random(self.seed)
        names = NAMES[: random.choice([2, 2, 3])]
        async with world(names) as made:
            for _ in range(length):
                event = _any_event(random, names)
                self.events.append(event)
                await apply_event(made, event)
            await made.settles()


def _any_event(random: Random, names: Sequence[str]) -> Event:
    name = random.choice(names)
    return random.choice(
        [
            *[("exchange", *names)] * 3,
            *[("plan",)] * 6,
            *[("push", name)] * 4,
            *[("deliver", name)] * 6,
            *[("receive report", name)] * 6,
            *[("register", name)] * 4,
            *[("time", random.choice(["0.1", "2", "10", "301"]))] * 2,
            ("rotate",),
            ("rotate",),
            ("kill in", name, str(random.randrange(LONGEST_PASS))),
            ("deliver twice", name),
            ("breaks", name),
            ("silent", name),
            ("orphan", name),
            ("restart", name),
            ("lose key", name),
            ("reboot", name),
            ("leader dies",),
            ("plan and die",),
            ("task ends", name),
            ("task comes", name),
            ("task comes", name),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--seed", type=int)
    asked = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    seeds = range(1, asked.seeds + 1) if asked.seed is None else [asked.seed]
    failed = [seed for seed in seeds if not _passes(seed, verbose=asked.seed is not None)]
    print(f"{len(seeds)} runs, {len(failed)} failed: {failed[:20]}")
    sys.exit(bool(failed))


def _passes(seed: int, *, verbose: bool) -> bool:
    run = RandomRun(seed)
    try:
        asyncio.run(run.run())
    except AssertionError as error:
        print(f"SEED={seed}: {error}")
        if verbose:
            print(*run.events, sep="\n")
        return False
    return True


if __name__ == "__main__":
    main()
