"""The base of all actions. An action is one line of a plan: a verb and its arguments."""

import random
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, ClassVar, Final, TypeVar

from tests.explore.model.state import EngineState, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

T = TypeVar("T")
ACTIONS: Final[dict[str, Action]] = {}


class Dice(random.Random):
    """A seed's random choices. Each seed omits some features, so that it combines the others more often."""

    def __init__(self, seed: int, *, omits: bool = True) -> None:
        super().__init__(seed)
        self._seed, self._share = seed, 0.75 if omits else 1

    def uses(self, feature: str) -> bool:
        return not feature or random.Random(f"{self._seed} {feature}").random() < self._share

    def chance(self, probability: float, feature: str = "") -> bool:
        return self.random() < probability and self.uses(feature)

    def pick(self, choices: Iterable[T]) -> T:
        """Return one of the choices, or raise Inapplicable if there is none."""
        ordered = sorted(choices) if isinstance(choices, set | frozenset) else list(choices)
        require(ordered)
        return self.choice(ordered)


class Action:
    """A kind of action. Defining a subclass with a verb adds it to the plans."""

    verb: ClassVar[str] = ""
    weight: ClassVar[float] = 0
    """How often the action is drawn, relative to the other commands or the other faults."""
    feature: ClassVar[str] = ""
    is_fault: ClassVar[bool] = False
    lasts_s: ClassVar[Sequence[float]] = (0, 0, 0, 2, 2, 6, 13, 22)
    """The choices for how long a fault goes on after the round's last command."""
    needs_manager: ClassVar[bool] = True
    needs_engine: ClassVar[bool] = False

    def __init_subclass__(cls) -> None:
        if cls.verb:
            ACTIONS[cls.verb] = cls()

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        """Yield the lines of one random use. If the model refuses any line, all are discarded."""
        raise NotImplementedError

    def expect(self, model: Model, *words: str) -> None:
        """Change the model as the manual says, or raise Inapplicable."""

    def perform(self, swarm: Swarm, *words: str) -> dict[str, int] | None:
        """Act on the real swarm, and return any counts. By default, the line is a `swarmnet` command."""
        swarm.command(*self.verb.split(), *words)

    def undo(self, *words: str) -> str:
        """Return the line that ends a fault, if there is one."""
        return ""


def require_calm(model: Model) -> None:
    """Raise Inapplicable unless the whole swarm can settle, and `status` can turn green."""
    require(not model.faults and not model.wrong_clock and model.engine is EngineState.UP)
    require(not model.has_waiting_slots)


def options(words: Sequence[str]) -> list[tuple[str, str]]:
    """Split `--name=value` and `--name` into names and values."""
    return [(name, value) for name, _, value in (each.removeprefix("--").partition("=") for each in words)]


def fields(text: str) -> dict[str, str]:
    """Split `a=1,b=2`."""
    return dict(each.split("=", 1) for each in text.split(","))
