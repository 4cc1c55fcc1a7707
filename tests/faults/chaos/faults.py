"""The kinds of faults. Each is a function that creates one fault on randomly chosen machines."""

import asyncio
import math
import random
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from tests.faults.chaos.control import DieAt
from tests.faults.chaos.machine import Machine, Token
from tests.faults.chaos.network import Cut, Impairment, LinkFault, Unplugged

Mark: TypeAlias = Callable[[Token], object]
_KILL_WINDOW_S: Final = 5.0


@dataclass
class Fault:
    """One fault: call `inject`, and later `heal`. The fault object is the token of the marks it sets."""

    kind: str
    marks: Sequence[tuple[Machine, Mark]]
    armed: bool = False
    """True if the fault triggers only when the manager reaches a certain point."""

    __hash__ = object.__hash__

    @property
    def machines(self) -> list[Machine]:
        return [machine for machine, _ in self.marks]

    async def inject(self) -> None:
        for _, mark in self.marks:
            mark(self)
        await asyncio.gather(*(each.settle() for each in self.machines))

    async def heal(self) -> bool:
        """End the fault. Return True if it actually happened."""
        for machine in self.machines:
            machine.unmark(self)
        await asyncio.gather(*(each.settle() for each in self.machines))
        return not self.armed or self._disarm()

    def _disarm(self) -> bool:
        """Disarm the fault. Return True if it had already triggered."""
        machine = self.machines[0]
        waiting, machine.controls.die_at = machine.controls.die_at, DieAt.NEVER
        return waiting is DieAt.NEVER


Make: TypeAlias = Callable[[random.Random, Sequence[Machine]], Fault | None]
"""Creates a fault, or returns None if no machine is currently eligible."""


def _shuffled(choose: random.Random, machines: Sequence[Machine]) -> list[Machine]:
    """Return the machines in random order, half the time with the leader first."""
    drawn = choose.sample(machines, len(machines))
    return sorted(drawn, key=lambda each: not each.leads) if choose.random() < 0.5 else drawn


def _choose_machines(choose: random.Random, machines: Sequence[Machine]) -> tuple[str, list[Machine]]:
    """Choose one machine, a majority or all, with decreasing probability. Return a label and the machines."""
    majority = len(machines) // 2 + 1
    name, count = choose.choices(
        [("one", 1), ("majority", majority), ("all", len(machines))], weights=[6, 2, 1]
    )[0]
    return name, _shuffled(choose, machines)[:count]


def kill(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    name, chosen = _choose_machines(choose, machines)
    if not any(each.is_up for each in chosen):
        return None
    return Fault(f"kill {name}", [(each, each.down.add) for each in chosen])


def pause(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    name, chosen = _choose_machines(choose, machines)
    if not any(each.is_up for each in chosen):
        return None
    return Fault(f"pause {name}", [(each, each.paused.add) for each in chosen])


def die_at(when: DieAt, choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Kill a manager in the middle of writing the journal or a snapshot."""
    eligible = [each for each in machines if each.is_up and each.controls.die_at is DieAt.NEVER]
    if not eligible:
        return None
    chosen = _shuffled(choose, eligible)[0]

    def arm(_token: Token) -> None:
        chosen.may_die_until = time.monotonic() + _KILL_WINDOW_S
        chosen.controls.die_at = when

    return Fault(f"kill at {when.name.lower().replace('_', ' ')}", [(chosen, arm)], armed=True)


def terminate(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Stop a manager with SIGTERM, so that a leader transfers its leadership."""
    eligible = [each for each in machines if each.is_up]
    if not eligible:
        return None
    chosen = _shuffled(choose, eligible)[0]
    return Fault("terminate", [(chosen, lambda _token: chosen.terminate())])


def _link(machine: Machine, fault: LinkFault) -> tuple[Machine, Mark]:
    return machine, lambda token: machine.links.update({token: fault})


def _cut(machine: Machine, others: Sequence[Machine]) -> tuple[Machine, Mark]:
    return _link(machine, Cut(tuple(each.name for each in others), machine.name))


def isolate(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Partition one machine from all others, in both directions."""
    one, *rest = _shuffled(choose, machines)
    return Fault("cut one off", [_cut(one, rest), *(_cut(each, [one]) for each in rest)])


def drop_inbound(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Drop all packets to one machine, but none from it."""
    one, *rest = _shuffled(choose, machines)
    return Fault("one hears nobody", [_cut(one, rest)])


def drop_outbound(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Drop all packets from one machine, but none to it."""
    one, *rest = _shuffled(choose, machines)
    return Fault("nobody hears one", [_cut(each, [one]) for each in rest])


def one_way(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    one, other, *_ = _shuffled(choose, machines)
    return Fault("one way of a link cut", [_cut(one, [other])])


def link(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Partition two machines from each other, but not from the rest."""
    one, other, *_ = _shuffled(choose, machines)
    return Fault("link cut", [_cut(one, [other]), _cut(other, [one])])


def isolate_all(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Partition every machine from every other."""
    alone = [_cut(each, [other for other in machines if other is not each]) for each in machines]
    return Fault("all cut off", alone)


def unplug(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Disconnect machines from the network, so that they do not even send TCP resets."""
    name, chosen = _choose_machines(choose, machines)
    return Fault(f"dark: {name}", [_link(each, Unplugged(each.name)) for each in chosen])


def reset(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Reset all connections to one machine, losing the data in flight."""
    one, *rest = _shuffled(choose, machines)
    addresses = frozenset(each.host.address for each in rest)
    return Fault("connections reset", [(one, lambda token: one.reset_from.update({token: addresses}))])


def slow_disk(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    name, chosen = _choose_machines(choose, machines)
    delay_s = choose.choice([0.005, 0.02, 0.1, 0.4])
    return Fault(f"slow disk of {name}", [(each, partial(_slow, each, delay_s)) for each in chosen])


def stalled_disk(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Block every sync of some machines until the fault is healed."""
    name, chosen = _choose_machines(choose, machines)
    return Fault(f"stalled disk of {name}", [(each, partial(_slow, each, math.inf)) for each in chosen])


def _slow(machine: Machine, delay_s: float, token: Token) -> None:
    machine.slow[token] = delay_s


def full_disk(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    name, chosen = _choose_machines(choose, machines)
    return Fault(f"full disk of {name}", [(each, each.full.add) for each in chosen])


def clock(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Make the wall clock of some machines jump, and jump back when healed."""
    name, chosen = _choose_machines(choose, machines)
    return Fault(f"clock jump of {name}", [(each, partial(_jump, each, _jump_s(choose))) for each in chosen])


def _jump_s(choose: random.Random) -> float:
    """Return a random clock offset of 0.1 s to a day, forward or backward."""
    return choose.choice([-1, 1]) * 0.1 * float(864_000 ** choose.random())


def _jump(machine: Machine, offset_s: float, token: Token) -> None:
    machine.clocks[token] = offset_s


def delay(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Delay the packets of some machines."""
    return _impair("late packets", 0.0, choose.choice([0.005, 0.025, 0.1, 0.25]), choose, machines)


def loss(choose: random.Random, machines: Sequence[Machine]) -> Fault | None:
    """Drop some of the packets of some machines."""
    return _impair("lost packets", choose.choice([0.02, 0.1, 0.3]), 0.0, choose, machines)


def _impair(
    kind: str, lost: float, delay_s: float, choose: random.Random, machines: Sequence[Machine]
) -> Fault | None:
    intact = [each for each in machines if Impairment not in map(type, each.links.values())]
    name, chosen = _choose_machines(choose, intact)
    if not chosen:
        return None
    return Fault(f"{kind} of {name}", [_link(each, Impairment(each.name, lost, delay_s)) for each in chosen])


KINDS: Final[Mapping[Make, int]] = {
    kill: 6,
    pause: 6,
    partial(die_at, DieAt.ANY_SYNC): 3,
    partial(die_at, DieAt.SNAPSHOT_SYNC): 3,
    terminate: 2,
    isolate: 4,
    drop_inbound: 3,
    drop_outbound: 3,
    one_way: 4,
    link: 3,
    isolate_all: 2,
    unplug: 4,
    reset: 4,
    slow_disk: 4,
    stalled_disk: 6,
    full_disk: 4,
    clock: 4,
    delay: 4,
    loss: 4,
}
"""All kinds of faults, with their relative frequencies."""
