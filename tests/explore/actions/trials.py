"""Trials of scheduling, updates, restarts, names and clients, on services of their own."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.model.state import Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class _Trials(Action):
    def draw(self, dice: Dice, _model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.randrange(1000)}"

    def expect(self, model: Model, _seed: str) -> None:
        require_calm(model)
        require(not model.drained and not model.changes.faults and len(model.setup.workers) >= 3)


class TryPlacement(_Trials):
    """`trial placement SEED` runs the scripts of invariants/placement.py."""

    verb = "trial placement"

    def perform(self, swarm: Swarm, seed: str) -> dict[str, int]:
        from tests.explore.driver import trials
        from tests.explore.invariants.placement import SCRIPTS

        swarm.settle()
        trials.run(swarm, SCRIPTS, seed, at_once=1)
        return {"placement trials": len(SCRIPTS)}


class TryPacing(_Trials):
    """`trial pacing SEED` runs the scripts of invariants/pacing.py and invariants/successors.py."""

    verb = "trial pacing"

    def perform(self, swarm: Swarm, seed: str) -> dict[str, int]:
        from tests.explore.driver import trials
        from tests.explore.invariants import pacing, successors

        swarm.settle()
        scripts = *pacing.SCRIPTS, *successors.SCRIPTS
        is_slow = swarm.model.setup.emulated or swarm.model.setup.qemu
        trials.run(swarm, scripts, seed, at_once=2 if is_slow else len(scripts))
        return {"pacing trials": len(pacing.SCRIPTS), "successor trials": len(successors.SCRIPTS)}


class TryNames(_Trials):
    """`trial names SEED` runs the scripts of invariants/resolving.py."""

    verb = "trial names"

    def perform(self, swarm: Swarm, seed: str) -> dict[str, int]:
        from tests.explore.driver import trials
        from tests.explore.invariants.resolving import NETWORK, SCRIPTS

        swarm.settle()
        swarm.command("network", "create", NETWORK)
        trials.run(swarm, SCRIPTS, seed, at_once=len(SCRIPTS))
        swarm.command("network", "rm", NETWORK)
        return {"name trials": len(SCRIPTS)}


class TryClients(_Trials):
    """`trial clients SEED` runs the scripts of invariants/clients.py."""

    verb = "trial clients"

    def perform(self, swarm: Swarm, seed: str) -> dict[str, int]:
        from tests.explore.driver import trials
        from tests.explore.invariants.clients import SCRIPTS

        swarm.settle()
        trials.run(swarm, SCRIPTS, seed, at_once=len(SCRIPTS))
        return {"client trials": len(SCRIPTS)}


VERBS: Final = (TryPlacement.verb, TryPacing.verb, TryNames.verb, TryClients.verb)
"""Most seeds run each once."""
