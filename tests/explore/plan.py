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

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final, Self

from tests.explore.actions import (  # noqa: F401  they register
    absences,
    cluster,
    containers,
    docker,
    evictions,
    faults,
    files,
    hosts,
    jobs,
    lookups,
    networks,
    nodes,
    paths,
    power,
    services,
    updates,
)
from tests.explore.actions.action import ACTIONS, Action, Dice
from tests.explore.model.state import Changes, Inapplicable, Model, Setup, require

CHECK: Final = "check"
_ATTEMPTS: Final = 30


@dataclass(frozen=True)
class Plan:
    setup: Setup
    lines: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        header, *lines = filter(
            None, (" ".join(each.partition("#")[0].split()) for each in text.splitlines())
        )
        if not header.startswith("lab"):
            raise ValueError(f"a plan begins with a line such as `{cls(Setup(), ())}`".replace("\n", ""))
        try:
            setup = Setup(**{name: int(value) for name, value in (e.split("=") for e in header.split()[1:])})
        except (TypeError, ValueError):
            raise ValueError(f"cannot read `{header}`; the defaults are `{cls(Setup(), ())}`") from None
        return cls(setup, tuple(lines if lines[-1:] == [CHECK] else [*lines, CHECK]))

    def __str__(self) -> str:
        header = " ".join(["lab", *(f"{name}={int(value)}" for name, value in asdict(self.setup).items())])
        return "".join(f"{each}\n" for each in (header, *self.lines))

    def validate(self) -> None:
        """Raise ValueError, which names the line, unless the model accepts all lines."""
        model = Model(self.setup)
        for line in self.lines:
            try:
                model = after(model, line)
            except Inapplicable:
                raise ValueError(f"the model refuses `{line}` at its place in the plan") from None
            except (TypeError, KeyError):
                raise ValueError(f"wrong arguments in `{line}`; see tests/explore/actions") from None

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
        model.faults, model.changes = [], Changes()
    else:
        action, words = split(line)
        require(model.serving_manager() or not action.needs_manager)
        action.expect(model, *words)
        cluster.constrain(before, action.verb, model)
    model.validate()
    return model


def draw(seed: int, setup: Setup, rounds: int, opening: Sequence[str] = ()) -> Plan:
    author = _Author(Dice(seed, omits=not setup.soak), Model(setup))
    author.add(opening)
    author.add(networks.draw_ingress(author.dice, author.model))
    for verb in ("network create",) * 2 + ("service create",) * 3:
        author.add_any([ACTIONS[verb]])
    for _ in range(3 * setup.engine):
        author.add_any([ACTIONS["docker connect"]])
    author.add([CHECK])
    while author.model.outdated:
        if author.add(ACTIONS["upgrade"].draw(author.dice, author.model)):
            author.add([CHECK] * (not author.model.outdated or author.dice.chance(0.4)))
    for _ in range(rounds - 1):
        author.add_round()
    return Plan(setup, tuple(author.lines)).applicable()


class _Author:
    """A plan under construction, and the state to which it leads."""

    def __init__(self, dice: Dice, model: Model) -> None:
        self.dice, self.model = dice, model
        self.lines: list[str] = []

    def add(self, lines: Iterable[str]) -> list[str]:
        """Append the lines and return them, unless the model refuses any."""
        with suppress(Inapplicable):
            model, drawn = self.model, list(lines)
            for line in drawn:
                model = after(model, line)
            self.model, self.lines = model, self.lines + drawn
            return drawn
        return []

    def add_any(self, actions: Sequence[Action]) -> list[str]:
        actions = [each for each in actions if self.model.setup.engine or not each.needs_engine]
        weights = [each.weight * self.dice.uses(each.feature) for each in actions]
        attempts = self.dice.choices(actions, weights, k=_ATTEMPTS)
        return next(filter(None, (self.add(each.draw(self.dice, self.model)) for each in attempts)), [])

    def add_round(self) -> None:
        """Append commands among up to two faults, which then end in any order."""
        dice = self.dice
        kinds = [True] * dice.pick([0, 0, 1, 1, 1, 2, 2]) + [False] * dice.pick([1, 2, 3, 4, 6, 8])
        if dice.chance(0.4):  # otherwise the faults come first
            dice.shuffle(kinds)
        endings: dict[str, Action] = {}
        for is_fault in kinds:
            for line in self.add_any([each for each in ACTIONS.values() if each.is_fault == is_fault]):
                action, words = split(line)
                if ending := action.undo(*words):
                    endings[ending] = action
            self.add(self._pause([0, 0, 0, 0, 0.3, 1]))
        for number, line in enumerate(dice.sample(list(endings), len(endings))):
            self.add([*self._pause([0, 3, 6] if number else endings[line].lasts_s), line])
        self.add([CHECK])

    def _pause(self, choices_s: Sequence[float]) -> Iterator[str]:
        if seconds := self.dice.pick(choices_s):
            yield f"wait {seconds}"
