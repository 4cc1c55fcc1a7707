"""Actions of the tasks themselves (docs/egress-policy.md, "Names over time")."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.model.names import Lookup
from tests.explore.model.state import ROTATING_NAME, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class Churn(Action):
    """`churn SERVICE COUNT` has each task resolve the rotating name that often. It concerns nothing else."""

    verb, weight, feature, needs_manager = "churn", 3, "egress", False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)} {dice.pick([100, 100, 600])}"

    def expect(self, model: Model, name: str, _count: str) -> None:
        require(name in model.services and not model.setup.emulated)

    def perform(self, swarm: Swarm, name: str, count: str) -> dict[str, int]:
        lookups = [Lookup(each, ROTATING_NAME, "", False, ()) for each in swarm.placement.of(name)]
        return {"rotating answers": swarm.repeat_lookups(lookups, int(count))}
