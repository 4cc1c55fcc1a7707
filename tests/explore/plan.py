"""Plans: the text of an episode, which is drawn from a seed before any daemon runs.

    lab managers=1 esp=0 emulated=0 heartbeat_s=5
    network create n1 --internal
    service create sa --network=name=n1 --replicas=2
    check
    kill w1 worker
    service update sa --replicas=1
    check

`check` ends a round: it ends all faults, waits until the swarm has settled, and checks the invariants.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from random import Random
from typing import Final, Self

from tests.explore import drills, restart_drills, sick_drills, volume_drills, workload
from tests.explore.actions import (  # noqa: F401  they register
    absences,
    addresses,
    cluster,
    connections,
    containers,
    docker,
    evictions,
    faults,
    files,
    health,
    hosts,
    jobs,
    keys,
    lookups,
    networks,
    newcomers,
    nodes,
    paths,
    power,
    quorum,
    restarts,
    services,
    sickness,
    stacks,
    tables,
    trials,
    updates,
    volumes,
)
from tests.explore.actions.action import ACTIONS, Action, Dice
from tests.explore.costs import cost_s
from tests.explore.model.addresses import require_free
from tests.explore.model.sickness import constrain
from tests.explore.model.state import Changes, Inapplicable, Model, Setup, require
from tests.explore.model.volumes import follow

CHECK: Final = "check"
_ATTEMPTS: Final = 30
_NOVELTY: Final = 3
"""The factor for the weight of an action that the plan has not used yet."""
_HALVING_S: Final = 10
"""The time that an action must cost a plan for its weight to halve."""
_BUSY_ENTRIES: Final = (0, 5000, 10_000, 10_000, 30_000)
"""With the last, a lab has about 200,000 entries in the kernel's one hash table."""
_DISPLACING: Final = (
    *volume_drills.DRILLS,
    volume_drills.lose_writer,
    volume_drills.move_without_copies,
    volume_drills.keep_quorum,
    *restart_drills.DRILLS,
    *sick_drills.DRILLS,
)
"""The drills that may displace the workload."""


@dataclass(frozen=True)
class Plan:
    setup: Setup
    lines: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        stripped = (" ".join(each.partition("#")[0].split()) for each in text.splitlines())
        header, *lines = [each for each in stripped if each] or [""]
        example = str(cls(Setup(), ())).strip()
        if header.split()[:1] != ["lab"]:
            raise ValueError(f"a plan begins with a line such as `{example}`")
        try:
            setup = Setup(**{name: int(value) for name, value in (e.split("=") for e in header.split()[1:])})
        except TypeError, ValueError:
            raise ValueError(f"cannot read `{header}`; the defaults are `{example}`") from None
        return cls(setup, tuple(lines if lines[-1:] == [CHECK] else [*lines, CHECK]))

    def __str__(self) -> str:
        header = " ".join(["lab", *(f"{name}={int(value)}" for name, value in asdict(self.setup).items())])
        return "".join(f"{each}\n" for each in (header, *self.lines))

    def validate(self) -> None:
        """Raise ValueError, which names the line, unless the model accepts all lines."""
        model = Model(self.setup)
        for line in self.lines:
            action = Action if line == CHECK else type(split(line)[0])
            usage = f"see {action.__name__} in {action.__module__.replace('.', '/')}.py"
            try:
                model = after(model, line)
            except Inapplicable:
                raise ValueError(f"the model refuses `{line}` here, or its arguments; {usage}") from None
            except TypeError, KeyError, ValueError:
                raise ValueError(f"wrong arguments in `{line}`; {usage}") from None

    def applicable(self) -> Self:
        """Return the plan without the lines that the model refuses, and without empty rounds."""
        model, kept = Model(self.setup), []
        for line in self.lines:
            with suppress(Inapplicable):
                require(line != CHECK or kept[-1:] not in ([], [CHECK]))
                model = after(model, line)
                kept.append(line)
        return type(self)(self.setup, tuple(kept))


def split(line: str) -> tuple[Action, list[str]]:
    """Return a line's action and arguments."""
    words = line.split()
    for length in (2, 1):
        if action := ACTIONS.get(" ".join(words[:length])):
            return action, words[length:]
    raise ValueError(f"unknown action in `{line}`; the verbs are: {', '.join(ACTIONS)}")


def after(model: Model, line: str) -> Model:
    """Return the state to which a line leads, or raise Inapplicable."""
    before, model = model, model.copy()
    if line == CHECK:
        require(not model.has_waiting_slots and not model.is_locked)
        model.past_outages += sum(not (each.daemon or each.disk) for each in model.changes.faults)
        model.faults, model.changes = [], Changes()
    else:
        action, words = split(line)
        require(model.serving_manager() or not action.needs_manager)
        constrain(before, action.verb)
        action.expect(model, *words)
        cluster.constrain(before, action.verb, model)
        follow(before, action.verb, model)
    model.validate()
    if not line.startswith(cluster.Restore.verb):  # a backup brings its own assignments
        require_free(before, model)
    return model


def draw_busy(seed: int, setup: Setup) -> int:
    """Return a seed's `Setup.busy`. It has dice of its own, so that it combines with any other setting."""
    entries = Random(f"{seed} busy").choice(_BUSY_ENTRIES)
    return entries // 10 if setup.emulated or setup.qemu else entries


def draw(seed: int, setup: Setup, rounds: int, opening: Sequence[str] = ()) -> Plan:
    author = _Author(Dice(seed, omits=not setup.soak), Model(setup))
    author.add(opening)
    author.add(["key period 60"] * (seed % 4 in (1, 2)))
    author.add(networks.draw_ingress(author.dice, author.model))
    if seed % 5 in (0, 2, 3) and not setup.soak:
        for line in workload.dense_opening(author.dice, author.model):
            author.add([line])
    for verb in ("network create",) * 2 + ("service create",) * 3:
        author.add_any([ACTIONS[verb]])
    for _ in range(3 * setup.engine):
        author.add_any([ACTIONS["docker connect"]])
    author.end_round()
    while author.model.outdated:
        if author.add(ACTIONS["upgrade"].draw(author.dice, author.model)):
            author.add([CHECK] * (not author.model.outdated or author.dice.chance(0.4)))
    scheduled = drills.schedule(author.dice, author.model, rounds - 1)
    for number in range(rounds - 1):
        author.add_trials()
        for drill in (each for at, each in scheduled if at == number):
            author.add_drill(drill)
        author.add_round()
    return Plan(setup, tuple(author.lines)).applicable()


class _Author:
    """A plan under construction, and the state to which it leads."""

    def __init__(self, dice: Dice, model: Model) -> None:
        self.dice, self.model = dice, model
        self.lines: list[str] = []
        self._uses: Counter[str] = Counter()
        self._witnesses: set[str] = set()
        """The services that no command of this round may replace, so that their traffic judges its faults."""

    def add(self, lines: Iterable[str]) -> list[str]:
        """Append the lines and return them, unless the model refuses any."""
        with suppress(Inapplicable):
            model, drawn = self.model, list(lines)
            for line in drawn:
                model = after(model, line)
            require(self._witnesses.isdisjoint(model.changes.replaced))
            self.model, self.lines = model, self.lines + drawn
            self._uses.update(split(each)[0].verb for each in drawn if each != CHECK)
            return drawn
        return []

    def add_any(self, actions: Sequence[Action]) -> list[str]:
        actions = [each for each in actions if self.model.setup.engine or not each.needs_engine]
        weights = list(map(self._weight, actions))
        attempts = self.dice.choices(actions, weights, k=_ATTEMPTS)
        return next(filter(None, (self.add(each.draw(self.dice, self.model)) for each in attempts)), [])

    def _weight(self, action: Action) -> float:
        uses = self._uses[action.verb]
        worth = action.weight * self.dice.uses(action.feature) * (1 if uses else _NOVELTY)
        return worth / (1 + (uses + 1) * cost_s(action.verb) / _HALVING_S)

    def add_drill(self, drill: drills.Drill) -> None:
        if any(self.add(drill(self.dice, self.model)) for _ in range(_ATTEMPTS)):
            for edit in workload.EDITS if self.model.faults else ():  # the returning node must catch up
                self.add(edit(self.dice, self.model))
            if drill in _DISPLACING:
                self.end_round()
            else:
                self.add([CHECK])

    def add_trials(self) -> None:
        """Append the trials that the plan lacks, by chance, so that they meet swarms of different ages."""
        for verb in () if self.model.setup.soak or self.model.setup.slowness > 1 else trials.VERBS:
            if not self._uses[verb] and self.dice.chance(0.6):
                self.add(ACTIONS[verb].draw(self.dice, self.model))

    def add_round(self) -> None:
        """Append commands among up to two faults, which then end in any order."""
        dice = self.dice
        kinds = [True] * dice.pick([0, 1, 1, 1, 1, 1, 1, 2, 2, 2]) + [False] * dice.pick([1, 2, 3, 4, 6, 8])
        if any(kinds) and dice.chance(0.7):
            needs = (each(self.model) for each in (workload.called, workload.published))
            self._witnesses = {dice.pick(each) for each in needs if each}
        if dice.chance(0.4):  # otherwise the faults come first
            dice.shuffle(kinds)
        endings: dict[str, Action] = {}
        silences = self._uses["silent"]
        for is_fault in kinds:
            endings |= self._add_step(is_fault=is_fault)
            self.add(self._pause([0, 0, 0, 0, 0, 0.3, 1]))
        for edit, share in workload.EDITS.items():
            if dice.chance(share):
                self.add(edit(dice, self.model))
        for number, line in enumerate(dice.sample(list(endings), len(endings))):
            has_lasted = number or self._uses["silent"] > silences
            if self.add(self._pause([0, 0, 3] if has_lasted else endings[line].lasts_s)) and dice.chance(0.6):
                self._add_step(is_fault=False)  # a change that meets a swarm which has noticed the fault
            self.add([line])
        self.end_round()

    def _add_step(self, *, is_fault: bool) -> dict[str, Action]:
        """Append a fault or a command, and return the lines that end its faults."""
        lines = self.add_any([each for each in ACTIONS.values() if each.is_fault == is_fault])
        return {ending: action for action, words in map(split, lines) if (ending := action.undo(*words))}

    def end_round(self) -> None:
        """Restore the workload before the check, whose placement decides the next round's traffic."""
        for need, supply in workload.NEEDS.items():
            for _ in range(5 * self.dice.chance(0.85)):
                if not need(self.model):
                    self.add(supply(self.dice, self.model))
        self._witnesses = set()
        self.add([CHECK])

    def _pause(self, choices_s: Sequence[float]) -> Iterator[str]:
        if seconds := self.dice.pick(choices_s):
            yield f"wait {seconds}"
