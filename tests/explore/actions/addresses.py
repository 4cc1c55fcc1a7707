"""Actions on fixed addresses. `--network=name=n1,ip=ADDRESS,ip6=ADDRESS` gives them to a service."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.model.state import Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class Contest(Action):
    """`address contest SERVICE` tries to give its fixed addresses to a second task. Nothing may change."""

    verb, weight = "address contest", 4

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.holders().values())}"

    def expect(self, model: Model, name: str) -> None:
        require(name in model.holders().values())

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import addresses

        return {"address conflicts refused": addresses.contest(swarm, name)}
