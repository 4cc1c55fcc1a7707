"""Actions of the tasks themselves (docs/egress-policy.md, "Names over time")."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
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


class AskOwnServer(Action):
    """`own dns HOST TRAIT...` has a new task ask a server on its network; see `answer_of_own_servers`."""

    verb, weight = "own dns", 2

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        traits = [each for each in ("virtual", "internal", "denied") if dice.chance(0.5)]
        # Beside a working server, the answer of an outside one would depend on timing.
        traits += ["mixed"] * ("denied" in traits and dice.chance(0.7))
        yield " ".join([self.verb, dice.pick(model.setup.workers), *traits])

    def expect(self, model: Model, host: str, *_traits: str) -> None:
        require_calm(model)
        require(host not in model.drained and not model.setup.soak)

    def perform(self, swarm: Swarm, host: str, *traits: str) -> dict[str, int]:
        from tests.explore.driver import name_servers

        return name_servers.look_up(swarm, host, frozenset(traits))
